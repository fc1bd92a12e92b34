//! Tests the layering of the code.
//!
//! The root crate, `minfs-state`, its `domain` module, `minfs-cli` and `minfs-dataserver` each list their modules in their
//! documentation. The tests check that these lists are complete, and that every module imports only modules listed above
//! it. They also check that no crate depends on a crate of a higher layer.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The module names in the numbered list of `lib.rs`, from top to bottom.
fn listed_modules(lib: &str) -> Vec<&str> {
    let items = lib.lines().filter_map(|line| {
        let (number, item) = line.strip_prefix("//! ")?.split_once(". ")?;
        number.parse::<usize>().ok()?;
        item.split('`').nth(1)
    });
    items.collect()
}

/// Returns the module names that follow `prefix` in a source file, with their line numbers. Ignores comments.
fn imported_modules(source: &str, prefix: &str) -> Vec<(usize, String)> {
    let code = source
        .lines()
        .map(|line| line.split("//").next().unwrap_or_default());
    let code = code.collect::<Vec<_>>().join("\n");
    let mut imports = Vec::new();
    for (at, path) in code.match_indices(prefix) {
        let line = 1 + code[..at].matches('\n').count();
        let rest = &code[at + path.len()..];
        // Either one path, or a list of paths without nested lists.
        let paths = match rest.strip_prefix('{') {
            Some(list) => list.split('}').next().unwrap_or_default(),
            None => rest.split(',').next().unwrap_or_default(),
        };
        for path in paths.split(',') {
            let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
            let name = path.trim().split(|c| !is_name(c)).next().unwrap_or_default();
            imports.push((line, name.to_owned()));
        }
    }
    imports
}

fn source_files(path: &Path, files: &mut Vec<PathBuf>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            source_files(&entry.unwrap().path(), files);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        files.push(path.to_owned());
    }
}

#[test]
fn every_module_imports_only_modules_above_it_in_the_list() {
    check_order("src/lib.rs", "crate::");
    check_order("crates/state/src/lib.rs", "crate::");
    check_order("crates/state/src/domain/mod.rs", "domain::");
    check_order("crates/cli/src/lib.rs", "crate::");
    check_order("crates/dataserver/src/lib.rs", "crate::");
}

#[test]
fn the_modules_in_a_folder_of_the_command_import_each_other_in_no_circle() {
    let mut files = Vec::new();
    source_files(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/cli/src"),
        &mut files,
    );
    let name = |path: &Path| path.file_stem().unwrap().to_str().unwrap().to_owned();
    for folder in files
        .iter()
        .filter(|file| file.ends_with("mod.rs"))
        .filter_map(|file| file.parent())
    {
        let mut imports = BTreeSet::new();
        for below in files.iter().filter_map(|file| file.strip_prefix(folder).ok()) {
            let source = fs::read_to_string(folder.join(below)).unwrap();
            let module = name(below.iter().next().unwrap().as_ref());
            let depth = below.iter().filter(|part| *part != "mod.rs").count();
            for prefix in [format!("{}::", name(folder)), "super::".repeat(depth.max(1))] {
                let found = imported_modules(&source, &prefix).into_iter();
                imports.extend(found.map(|(_, import)| (module.clone(), import)));
            }
        }
        // Repeatedly drop the imports of modules that import nothing themselves. Anything that remains indicates a
        // cycle.
        for _ in &files {
            let importers: BTreeSet<_> = imports.iter().map(|(from, _)| from.clone()).collect();
            imports.retain(|(from, to)| from != to && importers.contains(to));
        }
        assert!(imports.is_empty(), "a circle in {folder:?}: {imports:?}");
    }
}

/// The names of the crates that `package` needs, also indirectly.
fn dependencies_of(package: &str) -> BTreeSet<String> {
    let arguments = [
        "tree",
        "--locked",
        "--offline",
        "--edges=normal",
        "--prefix=none",
        "--package",
        package,
    ];
    let output = Command::new(env!("CARGO")).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines()
        .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
        .collect()
}

#[test]
fn no_crate_depends_on_a_floor_above_it() {
    let interfaces = [
        "minfs-cli",
        "minfs-console",
        "minfs-csi",
        "minfs-mount",
        "minfs-s3",
        "minfs-sign-on",
    ];
    for (package, above) in [
        // The Rust client must not need the libraries of a server.
        ("minfs-client", &["actix", "heed", "openraft"][..]),
        (
            "minfs-state",
            &["actix", "openraft", "minfs-backup", "minfs-client"],
        ),
        ("minfs-raft", &["minfs-backup", "minfs-client"]),
        ("minfs-actors", &["minfs-dataserver"]),
    ] {
        let found = dependencies_of(package);
        assert!(found.contains("minfs-proto"), "{found:?}");
        for name in above.iter().chain(&interfaces) {
            assert!(!found.contains(*name), "{package} must not depend on {name}");
        }
    }
}

/// Checks the module list in the file `list`. `prefix` is the path prefix, such as `crate::`, with which those modules
/// are imported.
fn check_order(list: &str, prefix: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(list);
    let src = file.parent().unwrap();
    let lib = fs::read_to_string(&file).unwrap();
    let modules = listed_modules(&lib);
    for line in lib.lines() {
        let declaration = line.trim_start_matches("pub ").strip_prefix("mod ");
        if let Some(name) = declaration.and_then(|rest| rest.strip_suffix(';')) {
            assert!(
                modules.contains(&name) || ["module_order", "tests"].contains(&name),
                "`{name}` is missing in the module list of {list}"
            );
        }
    }
    let mut wrong = Vec::new();
    for (position, module) in modules.iter().enumerate() {
        let mut files = Vec::new();
        source_files(&src.join(format!("{module}.rs")), &mut files);
        source_files(&src.join(module), &mut files);
        files.retain(|file| file.exists());
        assert!(
            !files.is_empty(),
            "{list} lists `{module}`, which has no source file"
        );
        for file in files {
            for (line, import) in imported_modules(&fs::read_to_string(&file).unwrap(), prefix) {
                let below = modules[position + 1..].contains(&import.as_str());
                if below {
                    let file = file.display();
                    wrong.push(format!("{file}:{line}: `{module}` must not import `{import}`"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn imports_are_found_in_single_paths_and_in_lists() {
    let source = "use crate::raft::{a, b};\n// crate::node\nuse crate::{config, space::Level};\nlet x = crate::domain::y();";
    let found = imported_modules(source, "crate::");
    let found: Vec<_> = found.iter().map(|(line, name)| (*line, name.as_str())).collect();
    assert_eq!(found, [(1, "raft"), (3, "config"), (3, "space"), (4, "domain")]);
}
