//! Finds no-break spaces that were meant as ordinary spaces. Web pages and chat programs insert them, and nobody can see
//! them. YAML takes them for letters, so they cause a puzzling error, or become a part of a name.

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

const NO_BREAK_SPACES: [char; 3] = ['\u{a0}', '\u{2007}', '\u{202f}'];

/// Returns whether a word without quotes has a no-break space at a place where a space separates words.
fn is_misread(word: &str) -> bool {
    word.match_indices(NO_BREAK_SPACES).any(|(at, space)| {
        let before = &word[..at];
        let after = &word[at + space.len()..];
        matches!(before, "" | "-") || before.ends_with(':') || after.is_empty() || after.starts_with('#')
    })
}

/// Returns the line from which on `text` is misread or invalid, counted from 1.
fn suspect_from(text: &str) -> Option<usize> {
    Parser::new_from_str(text).find_map(|parsed| match parsed {
        Ok((Event::Scalar { value, style, .. }, span)) => {
            (matches!(style, ScalarStyle::Plain { .. }) && is_misread(&value)).then(|| span.start.line())
        }
        Ok(_) => None,
        Err(_) => Some(1),
    })
}

/// Fails with the line of the first no-break space in `text` that stands for an ordinary space.
pub(super) fn check(text: &str) -> Result<(), String> {
    if !text.contains(NO_BREAK_SPACES) {
        return Ok(());
    }
    let Some(first) = suspect_from(text) else {
        return Ok(());
    };
    for (number, line) in (1..).zip(text.lines()).skip(first.saturating_sub(1)) {
        let is_comment = line.trim_start_matches([' ', '\t']).starts_with('#');
        if !is_comment
            && line
                .split([' ', ',', '[', ']', '{', '}'])
                .any(|word| is_misread(word.trim_end_matches(':')))
            && let Some(space) = line.chars().find(|c| NO_BREAK_SPACES.contains(c))
        {
            return Err(format!(
                "line {number} has a no-break space (U+{:04X}): replace it with an ordinary space, or put the text in quotes",
                u32::from(space)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_no_break_space_in_place_of_a_space_is_named() {
        for line in [
            "b:_1",
            "b:_1\nc: 2",
            "b:_\n  c: 2",
            "b_: 1",
            "b: _x",
            "b: x_",
            "b: x_# why",
            "b: {c:_1}",
            "b: [x,_y]",
            "__b: 1",
            "-_b",
        ] {
            let text = format!("# a_comment\n{line}\n").replace('_', "\u{a0}");
            let why = check(&text).expect_err(line);
            assert!(
                why.starts_with("line 2 has a no-break space (U+00A0)"),
                "{line}: {why}"
            );
        }
    }

    #[test]
    fn a_no_break_space_in_a_text_stays() {
        for text in [
            "a: 10_GB",
            "a: '_b:_'",
            "a: b # c:_d",
            "a: |\n  _b\n",
            "# a:_b\n[invalid",
        ] {
            assert_eq!(check(&text.replace('_', "\u{a0}")), Ok(()), "{text}");
        }
    }
}
