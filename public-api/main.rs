//! Prints the public API of a crate from its rustdoc JSON. `scripts/public-api` runs this program.

use std::collections::HashSet;
use std::env;
use std::error::Error;
use std::io::{self, Write};

/// The traits that the compiler implements for almost every type, apart from `Send` and `Sync`.
const OMITTED_TRAITS: [&str; 6] = [
    "core::marker::Freeze",
    "core::marker::StructuralPartialEq",
    "core::marker::Unpin",
    "core::marker::UnsafeUnpin",
    "core::panic::unwind_safe::RefUnwindSafe",
    "core::panic::unwind_safe::UnwindSafe",
];

fn main() -> Result<(), Box<dyn Error>> {
    let path = env::args_os().nth(1).ok_or("the JSON file is missing")?;
    let api = public_api::Builder::from_rustdoc_json(path)
        .omit_blanket_impls(true)
        .build()?;

    let trait_impls: HashSet<_> = api
        .items()
        .filter(|item| is_trait_impl(&item.to_string()))
        .map(|item| item.id())
        .collect();

    let mut stdout = io::stdout().lock();
    for item in api.items() {
        let line = item.to_string();

        // The trait determines the signatures of these methods.
        let is_in_trait_impl = item.parent_id().is_some_and(|id| trait_impls.contains(&id));
        let is_implied = is_in_trait_impl && line.starts_with("pub fn ");

        let implements = |name| line.contains(&format!("{name} for "));
        if !is_implied && !OMITTED_TRAITS.into_iter().any(implements) {
            writeln!(stdout, "{line}")?;
        }
    }
    Ok(())
}

fn is_trait_impl(line: &str) -> bool {
    line.starts_with("impl") && line.contains(" for ")
}
