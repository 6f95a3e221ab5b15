//! The dependencies between the library's top-level modules, and where unsafe code may appear.

use std::fs;
use std::path::Path;

/// Every module may import these.
const BASE: [&str; 4] = ["sync", "time", "types", "trace"];

/// Each module and its other imports. A module imports only earlier ones, which rules out cycles.
const LAYERS: &[(&str, &[&str])] = &[
    ("sync", &[]),
    ("time", &[]),
    ("types", &[]),
    ("trace", &[]),
    ("ring", &[]),
    ("wait", &[]),
    ("log", &["ring", "wait"]),
    ("delivery", &["ring"]),
    ("executor", &["wait"]),
    ("group", &["ring", "wait", "log", "delivery", "executor"]),
    (
        "driver",
        &["ring", "wait", "log", "delivery", "executor", "group"],
    ),
    (
        "backend",
        &["ring", "wait", "log", "delivery", "executor", "group"],
    ),
    (
        "broker",
        &[
            "ring", "wait", "log", "delivery", "executor", "group", "driver", "backend",
        ],
    ),
    ("durable", &["backend"]),
    ("select", &["wait", "driver"]),
    ("metrics", &["broker"]),
    ("dedup", &[]),
    ("testing", &[]),
];

struct Source {
    /// The path of the module, which is empty for the crate root.
    module: Vec<String>,
    /// The code without comments and test modules.
    code: String,
}

/// Reads a module and its descendants. It relies on the layout that rustfmt produces.
fn read_module(module: Vec<String>, sources: &mut Vec<Source>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../src")
        .join(module.join("/"));
    let text = [
        path.join("lib.rs"),
        path.join("mod.rs"),
        path.with_extension("rs"),
    ]
    .iter()
    .find_map(|file| fs::read_to_string(file).ok())
    .unwrap_or_else(|| panic!("cannot read the module {module:?}"));
    let mut lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let (mut code, mut is_test) = (String::new(), false);
    while let Some(line) = lines.next() {
        let item = line
            .trim_start_matches("pub(crate) ")
            .trim_start_matches("pub ");
        match item.strip_prefix("mod ").map(|rest| rest.strip_suffix(';')) {
            Some(None) if is_test => _ = lines.find(|&line| line == "}"),
            Some(Some(name)) if !is_test => {
                read_module([&module[..], &[name.to_owned()]].concat(), sources);
            }
            _ => code.extend([line, "\n"]),
        }
        is_test = line.starts_with("#[")
            && (is_test || line == "#[cfg(test)]" || line.starts_with("#[cfg(all(test,"));
    }
    sources.push(Source { module, code });
}

fn sources() -> Vec<Source> {
    let mut sources = Vec::new();
    read_module(Vec::new(), &mut sources);
    sources
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

#[test]
fn modules_import_only_their_lower_layers() {
    let rank = |name: &str| LAYERS.iter().position(|(layer, _)| *layer == name);
    let (mut violations, mut imports) = (Vec::new(), 0);
    for Source { module, code } in sources() {
        let Some(name) = module.first().filter(|name| *name != "testing") else {
            continue;
        };
        let own_rank = rank(name).unwrap_or_else(|| panic!("`{name}` is not in the table"));
        let relative_root = format!("\nuse {}", "super::".repeat(module.len()));
        for path in code
            .replace(&relative_root, "\nuse crate::")
            .split("crate::")
            .skip(1)
        {
            let statement = path.split(';').next().unwrap();
            // A grouped import from the root has an empty name, so it is reported too.
            let target = statement
                .split(|c: char| !c.is_alphanumeric())
                .next()
                .unwrap();
            let is_listed = BASE.contains(&target) || LAYERS[own_rank].1.contains(&target);
            imports += 1;
            if target != name && !(is_listed && rank(target) < Some(own_rank)) {
                violations.push(format!("{} imports {statement}", module.join("::")));
            }
        }
    }
    assert!(imports > 100, "the scan found only {imports} imports");
    assert_eq!(violations, [""; 0]);
}

#[test]
fn unsafe_code_stays_in_ring_and_sync() {
    let mut modules = std::collections::BTreeSet::new();
    for Source { module, code } in sources() {
        let code = code.replace("#![deny(unsafe_code)]", "");
        if words(&code).any(|word| word == "unsafe" || word == "unsafe_code") {
            modules.insert(module.first().cloned().unwrap_or_default());
        }
    }
    assert_eq!(Vec::from_iter(modules), ["ring", "sync"]);
}
