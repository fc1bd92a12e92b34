//! Checks that each module imports only modules listed before it, in the header of `lib.rs` or of its layer's `mod.rs`.

use std::fs;
use std::path::{Path, PathBuf};

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(path)
}

/// The names in the numbered list of a file's documentation. The list must have all modules that the file declares.
fn listed_in(file: &str) -> Vec<String> {
    let text = fs::read_to_string(source(file)).unwrap();
    let items = text.lines().filter_map(|line| {
        let (number, item) = line.strip_prefix("//! ")?.split_once(". ")?;
        number.parse::<usize>().ok()?;
        Some(item.split('`').nth(1)?.to_owned())
    });
    let listed: Vec<String> = items.collect();
    for name in text
        .lines()
        .filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';'))
    {
        assert!(
            name == "tests" || listed.iter().any(|listed| listed == name),
            "the list in {file} lacks `{name}`"
        );
    }
    listed
}

/// The code of a module and of those inside it, without comments.
fn code_of(path: &Path) -> String {
    let text = fs::read_to_string(path.with_extension("rs")).unwrap_or_default();
    let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let inner = fs::read_dir(path).into_iter().flatten();
    let inner = inner.map(|entry| code_of(&entry.unwrap().path().with_extension("")));
    lines
        .map(str::to_owned)
        .chain(inner)
        .collect::<Vec<_>>()
        .join("\n")
}

/// The names that follow `prefix` in some code, alone or in a list.
fn named_after<'c>(code: &'c str, prefix: &str) -> Vec<&'c str> {
    let paths = code
        .split(prefix)
        .skip(1)
        .flat_map(|rest| match rest.strip_prefix('{') {
            Some(list) => list.split(';').next().unwrap().split(',').collect(),
            None => vec![rest],
        });
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    paths
        .filter_map(|path| path.trim_start().split(|c| !is_name(c)).next())
        .collect()
}

/// Returns the imports that violate the module order in the file `list`.
fn upward_imports(list: &str, prefix: &str) -> Vec<String> {
    let modules = listed_in(list);
    let mut wrong = Vec::new();
    for (position, module) in modules.iter().enumerate() {
        let code = code_of(&source(list).with_file_name(module));
        assert!(!code.is_empty(), "{list} lists `{module}`, which has no code");
        for import in [named_after(&code, prefix), named_after(&code, "super::")].concat() {
            if modules[position + 1..].iter().any(|above| above == import) {
                wrong.push(format!("{list}: `{module}` must not import `{import}`"));
            }
        }
    }
    wrong
}

#[test]
fn imports_only_run_down() {
    let mut wrong = upward_imports("lib.rs", "crate::");
    for floor in ["store", "handlers", "http", "import"] {
        wrong.extend(upward_imports(
            &format!("{floor}/mod.rs"),
            &format!("crate::{floor}::"),
        ));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_store_knows_neither_s3s_nor_http() {
    let code = code_of(&source("store"));
    for library in ["s3s::", "http::", "hyper::"] {
        assert_eq!(named_after(&code, library), [""; 0], "{library}");
    }
}

#[test]
fn imports_are_found_in_single_paths_and_in_lists() {
    let code = "use crate::a::{b, c};\nuse crate::{d, e::F};\nlet x = crate::g::y();";
    assert_eq!(named_after(code, "crate::"), ["a", "d", "e", "g"]);
}
