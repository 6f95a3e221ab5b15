//! Finds the header at the start of the input, and the columns in it.

use anyhow::{Context, Result, anyhow, ensure};
use csv::StringRecord;

use crate::lines::{Dialect, Lines, trim};

const SEPARATORS: [u8; 4] = *b",;\t|";

/// The columns that every file must have, apart from the key.
const REQUIRED: [&str; 6] = [
    "dep_time",
    "dep_delay",
    "carrier",
    "tailnum",
    "origin",
    "dest",
];

/// The line that names the columns.
pub(crate) struct Header {
    pub(crate) line: u64,
    pub(crate) dialect: Dialect,
    pub(crate) columns: Columns,
}

impl Header {
    /// Finds the header among the lines of `start`. An error shows the most likely line.
    pub(crate) fn find(start: &[u8], key: &str) -> Result<Self> {
        let best = Candidate::best(start)?.context("the file is empty")?;

        let names = best.names.context("invalid header")?;
        let columns = Columns::find(names, key)
            .map_err(|error| anyhow!("{error}; line {} is `{:.300}`", best.line, best.text))?;
        Ok(Self {
            line: best.line,
            dialect: best.dialect,
            columns,
        })
    }
}

/// Returns the last byte of the first line: LF, or a CR that no LF follows.
fn terminator(start: &[u8]) -> u8 {
    let end = start.iter().position(|byte| b"\r\n".contains(byte));

    match end.map(|end| &start[end..]) {
        None | Some([b'\n', ..] | [b'\r', b'\n', ..]) => b'\n',
        Some(_) => b'\r',
    }
}

/// A line that may be the header.
struct Candidate {
    line: u64,
    dialect: Dialect,
    text: String,
    names: Result<StringRecord>,
    /// The number of required columns that the line lacks.
    missing: usize,
}

impl Candidate {
    /// Returns the first of the lines that lack the fewest columns, with any separator.
    fn best(start: &[u8]) -> Result<Option<Self>> {
        let terminator = terminator(start);
        let mut best: Option<Self> = None;

        for separator in SEPARATORS {
            let dialect = Dialect {
                separator,
                terminator,
            };
            let mut lines = Lines::new(start, dialect);

            while lines.advance()? {
                let candidate = Self::current(&mut lines, dialect);
                if candidate.missing == 0 {
                    return Ok(Some(candidate));
                }
                if best
                    .as_ref()
                    .is_none_or(|best| candidate.missing < best.missing)
                {
                    best = Some(candidate);
                }
            }
        }
        Ok(best)
    }

    fn current(lines: &mut Lines<&[u8]>, dialect: Dialect) -> Self {
        let names = lines.parse().cloned();

        Self {
            line: lines.number(),
            dialect,
            text: String::from_utf8_lossy(lines.current()).into_owned(),
            missing: names.as_ref().map_or(REQUIRED.len(), count_missing),
            names,
        }
    }
}

fn count_missing(names: &StringRecord) -> usize {
    let is_missing = |name: &&str| positions(names, name).next().is_none();
    REQUIRED.into_iter().filter(is_missing).count()
}

/// Returns the indices of the columns that have this name.
fn positions(names: &StringRecord, name: &str) -> impl Iterator<Item = usize> {
    (0..names.len()).filter(move |&index| trim(&names[index]).eq_ignore_ascii_case(name))
}

/// The names of all columns, and the indices of those in use.
#[derive(Debug)]
pub(crate) struct Columns {
    pub(crate) names: StringRecord,
    pub(crate) dep_time: usize,
    pub(crate) dep_delay: usize,
    pub(crate) carrier: usize,
    pub(crate) tailnum: usize,
    pub(crate) origin: usize,
    pub(crate) dest: usize,
    pub(crate) key: usize,
    pub(crate) date: Option<[usize; 3]>,
}

impl Columns {
    fn find(names: StringRecord, key: &str) -> Result<Self> {
        let optional = |name: &str| {
            let mut indices = positions(&names, name);
            let index = indices.next();
            ensure!(
                indices.next().is_none(),
                "the header has more than one column `{name}`"
            );
            Ok(index)
        };
        let required = |name: &str| {
            optional(name)?.with_context(|| format!("the header has no column `{name}`"))
        };

        let [dep_time, dep_delay, carrier, tailnum, origin, dest] = REQUIRED.map(required);
        Ok(Self {
            dep_time: dep_time?,
            dep_delay: dep_delay?,
            carrier: carrier?,
            tailnum: tailnum?,
            origin: origin?,
            dest: dest?,
            key: required(key)?,
            date: match (optional("year")?, optional("month")?, optional("day")?) {
                (Some(year), Some(month), Some(day)) => Some([year, month, day]),
                _ => None,
            },
            names,
        })
    }
}
