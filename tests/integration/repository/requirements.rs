//! The ids that comments cite are those that `tests/requirements.md` defines.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const REQUIREMENTS: &str = include_str!("../../requirements.md");

/// Whether the word has one of the forms `A-n`, `A-Tn`, `Rn` or `Xn`, for any design and kind.
fn is_id(word: &str) -> bool {
    let number = match word.split_once('-') {
        Some(("A" | "B" | "C", rest)) => rest.strip_prefix(['E', 'T', 'V', 'X']).or(Some(rest)),
        _ => word.strip_prefix(['R', 'X']),
    };
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns the ids in the first column of the tables.
fn defined_ids() -> BTreeSet<&'static str> {
    let mut ids = BTreeSet::new();
    for line in REQUIREMENTS.lines() {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let ["", id, text, ""] = cells[..] else {
            continue;
        };

        if is_id(id) {
            assert!(!text.is_empty(), "{id} has no text");
            assert!(ids.insert(id), "{id} is defined twice");
        }
    }

    assert!(!ids.is_empty(), "found no definitions");
    ids
}

/// Returns the files below a directory of the repository.
fn files(directory: &str) -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();

    let mut files = Vec::new();
    let mut pending = vec![root.join(directory)];
    while let Some(path) = pending.pop() {
        if !path.is_dir() {
            files.push(path);
            continue;
        }

        for entry in fs::read_dir(path).unwrap() {
            pending.push(entry.unwrap().path());
        }
    }
    files
}

/// Returns the ids in the comments of a Rust file, or anywhere in a Markdown file.
fn cited_ids(file: &Path) -> Vec<String> {
    let extension = file.extension().unwrap_or_default();
    if extension != "rs" && extension != "md" {
        return Vec::new();
    }

    let mut ids = Vec::new();
    for line in fs::read_to_string(file).unwrap().lines() {
        let prose = if extension == "md" {
            line
        } else {
            line.split_once("//").map_or("", |(_code, comment)| comment)
        };

        let words = prose.split(|c: char| !c.is_alphanumeric() && c != '-');
        ids.extend(words.filter(|word| is_id(word)).map(str::to_owned));
    }
    ids
}

#[test]
fn every_cited_id_is_defined() {
    let defined = defined_ids();

    let mut undefined = Vec::new();
    for file in ["docs", "loom-tests/tests", "src", "tests"]
        .into_iter()
        .flat_map(files)
    {
        for id in cited_ids(&file) {
            if !defined.contains(id.as_str()) {
                undefined.push(format!("{id} in {}", file.display()));
            }
        }
    }

    assert!(undefined.is_empty(), "not defined: {undefined:#?}");
}

#[test]
fn every_defined_id_is_cited_by_a_test() {
    let mut uncited = defined_ids();

    for file in ["loom-tests/tests", "tests"].into_iter().flat_map(files) {
        // A definition is not a citation.
        if file.ends_with("requirements.md") {
            continue;
        }

        for id in cited_ids(&file) {
            uncited.remove(id.as_str());
        }
    }

    assert!(uncited.is_empty(), "no test cites {uncited:?}");
}
