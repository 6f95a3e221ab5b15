//! Checks the two tables in `docs/guides/backends.md` against a broker.
//!
//! `tests/integration` runs the checks in memory and on a disk, and `tests/jetstream` on a server.

mod probes;
mod scenario;

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use ringlog::Error;

use probes::{FEATURES, Feature};
pub(crate) use scenario::Backend;
use scenario::Settings;

const PAGE: &str = include_str!("../../docs/guides/backends.md");

#[derive(Default)]
struct Cell {
    text: String,
    /// The code spans, each of which names a feature.
    names: Vec<String>,
}

type Row = Vec<Cell>;

/// Returns the header and the other rows of the table that has this column.
fn table(column: &str) -> (Row, Vec<Row>) {
    let mut rows: Vec<Row> = Vec::new();
    let mut cell = Cell::default();

    for event in Parser::new_ext(PAGE, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Table(_)) => rows.clear(),
            Event::Start(Tag::TableHead | Tag::TableRow) => rows.push(Row::new()),
            Event::Start(Tag::TableCell) => cell = Cell::default(),
            Event::Text(text) => cell.text += &text,
            Event::Code(name) => cell.names.push(name.to_string()),
            Event::End(TagEnd::TableCell) => {
                rows.last_mut().unwrap().push(std::mem::take(&mut cell));
            }
            Event::End(TagEnd::Table) if rows[0].iter().any(|cell| cell.text == column) => {
                return (rows.remove(0), rows);
            }
            _ => {}
        }
    }
    panic!("no table has the column `{column}`");
}

/// Returns each feature, and whether the table says that the backend has it.
fn claims(backend: &Backend<'_>) -> Result<Vec<(&'static Feature, bool)>> {
    let (header, rows) = table("API");
    let column = header.iter().position(|cell| cell.text == backend.column);
    let column = column.context("the backend has no column")?;

    let listed = Vec::from_iter(rows.iter().map(|row| row[1].names.concat()));
    let probed = Vec::from_iter(FEATURES.iter().map(|feature| feature.name));
    assert_eq!(listed, probed, "the rows and the probes differ");

    let mut claims = Vec::new();
    for (feature, row) in FEATURES.iter().zip(&rows) {
        match row[column].text.as_str() {
            "yes" => claims.push((feature, true)),
            "no" => claims.push((feature, false)),
            other => bail!("`{}` has the entry `{other}`", feature.name),
        }
    }
    Ok(claims)
}

/// Checks that each feature works or is rejected, as the backend's column says.
pub(crate) fn check_column(backend: &Backend<'_>) -> Result<()> {
    for (feature, is_supported) in claims(backend)? {
        let name = feature.name;
        println!("probing `{name}`");

        let result = (feature.probe)(backend, (feature.enable)(Settings::new()));
        if is_supported {
            result.with_context(|| format!("`{name}` does not work"))?;
        } else {
            let error = result.err().with_context(|| format!("`{name}` works"))?;
            let is_rejected = matches!(error.downcast_ref(), Some(Error::InvalidConfig { .. }));
            ensure!(is_rejected, "`{name}` is not rejected, but fails: {error}");
        }
    }
    Ok(())
}

/// The names of features that are declared together.
type Combination = BTreeSet<String>;

fn exclusions() -> Vec<Combination> {
    let mut exclusions = Vec::new();
    for row in table("Cannot be combined with").1 {
        for other in &row[1].names {
            exclusions.push(row[0].names.iter().chain([other]).cloned().collect());
        }
    }
    exclusions
}

fn is_accepted(backend: &Backend<'_>, combination: &Combination) -> Result<bool> {
    let mut settings = Settings::new();
    for feature in FEATURES {
        if combination.contains(feature.name) {
            settings = (feature.enable)(settings);
        }
    }

    match backend.declare(settings) {
        Ok(_) => Ok(true),
        Err(Error::InvalidConfig { .. }) => Ok(false),
        Err(error) => bail!("declaring {combination:?} fails: {error}"),
    }
}

/// Checks that the backend rejects the listed combinations of its features, and no other pair.
pub(crate) fn check_combinations(backend: &Backend<'_>) -> Result<()> {
    let exclusions = exclusions();
    for name in exclusions.iter().flatten() {
        let is_known = FEATURES.iter().any(|feature| feature.name == name);
        ensure!(is_known, "`{name}` is not a feature");
    }

    let mut supported = Combination::new();
    for (feature, is_supported) in claims(backend)? {
        if is_supported {
            supported.insert(feature.name.into());
        }
    }

    let mut combinations = BTreeSet::new();
    for first in &supported {
        for second in &supported {
            combinations.insert(Combination::from([first.clone(), second.clone()]));
        }
    }

    // A listed combination must need each of its features in order to be rejected.
    for exclusion in exclusions.iter().filter(|set| set.is_subset(&supported)) {
        combinations.insert(exclusion.clone());
        for name in exclusion {
            combinations.insert(exclusion - &Combination::from([name.clone()]));
        }
    }

    let mut wrong = Vec::new();
    for combination in combinations {
        let is_listed = exclusions.contains(&combination);
        if is_accepted(backend, &combination)? == is_listed {
            wrong.push(combination);
        }
    }
    ensure!(wrong.is_empty(), "the table is wrong about {wrong:?}");
    Ok(())
}
