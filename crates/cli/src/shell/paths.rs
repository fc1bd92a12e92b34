//! The current directory of the shell, and paths relative to it.

/// The absolute path of `typed`, relative to the directory `at`, without `.`, `..` and repeated slashes.
/// Keeps a slash at the end, because it means a directory.
pub(super) fn resolve(at: &str, typed: &str) -> String {
    let whole = if typed.starts_with('/') {
        typed.to_string()
    } else {
        format!("{at}/{typed}")
    };
    let mut parts: Vec<&str> = Vec::new();
    for part in whole.split('/') {
        match part {
            "" | "." => (),
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let end = if typed.ends_with('/') && !parts.is_empty() {
        "/"
    } else {
        ""
    };
    format!("/{}{end}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_relative_to_the_current_directory() {
        for (at, typed, meant) in [
            ("/", "a", "/a"),
            ("/a", "b/c", "/a/b/c"),
            ("/a", "b/", "/a/b/"),
            ("/a", "/b//c/./", "/b/c/"),
            ("/a/b", "..", "/a"),
            ("/a/b", "../..", "/"),
            ("/a", "../../../x", "/x"),
            ("/a", "../", "/"),
            ("/a", ".", "/a"),
            ("/a", "", "/a"),
            ("/", "/", "/"),
            ("/a", "...", "/a/..."),
        ] {
            assert_eq!(resolve(at, typed), meant, "{typed} in {at}");
        }
    }
}
