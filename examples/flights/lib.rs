//! Parses CSV rows into departures.
//!
//! Each line is parsed separately, so a quoted field cannot contain a line break. In exchange, a
//! stray quote invalidates one row instead of consuming the rest of the file.

pub mod input;

use std::io::{self, BufRead, BufReader, Cursor, Read, SeekFrom};
use std::ops::RangeInclusive;
use std::time::Instant;

use anyhow::{Context, Error, Result, anyhow, ensure};
use arrayvec::ArrayString;
use csv::{ByteRecord, Position, ReaderBuilder, StringRecord, Terminator};

/// The maximum length of a line in bytes. A longer line is skipped without being stored.
const MAX_LINE_LEN: usize = 64 * 1024;

/// The code of a carrier or an airport.
pub type Code = ArrayString<12>;

/// A year, a month and a day.
pub type Date = [u16; 3];

/// The payload of a record: one scheduled flight.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Departure {
    /// The position among the valid rows, starting at 1.
    pub row: u64,
    /// The line number in the file, starting at 1.
    pub line: u64,
    /// The value of the key column, unless it is missing.
    pub key: Option<String>,
    /// The airline.
    pub carrier: Code,
    /// The airport of departure.
    pub origin: Code,
    /// The airport of arrival.
    pub destination: Code,
    /// The delay in minutes, or `None` if the flight was cancelled.
    pub delay: Option<i32>,
    /// The time at which a paced feed is scheduled to publish the row. The reader leaves it `None`.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub due: Option<Instant>,
}

/// Counts of the rows that have been read.
#[derive(Clone, Copy, Debug, Default)]
pub struct InputStats {
    /// The number of valid rows.
    pub rows: u64,
    /// The number of valid rows without a delay.
    pub cancelled: u64,
    /// The number of valid rows that name no aircraft.
    pub without_tail_number: u64,
    /// The number of rows that were skipped.
    pub malformed: u64,
    /// The earliest and the latest date, if the file has date columns.
    pub dates: Option<(Date, Date)>,
}

/// Reads the departures of a CSV file.
#[derive(Debug)]
pub struct FlightReader<R> {
    lines: Lines<R>,
    columns: Columns,
    stats: InputStats,
}

impl<R: Read> FlightReader<R> {
    /// Reads the header and finds the required columns, which may be in any order.
    pub fn new(reader: R, key_column: &str) -> Result<Self> {
        let mut lines = Lines::new(reader);
        ensure!(lines.advance()?, "the file is empty");

        // The whole of such a file would pass for a header, and its rows would go unnoticed.
        ensure!(
            !lines.current().contains(&b'\r'),
            "lines must end with LF or CRLF, not CR"
        );

        let header = lines.parse().context("invalid header")?;
        let columns = Columns::find(header, key_column)?;
        Ok(Self {
            lines,
            columns,
            stats: InputStats::default(),
        })
    }

    /// Returns the next departure, or `None` at the end of the input.
    ///
    /// Malformed rows are passed to `on_malformed` and skipped. Only an I/O error is returned.
    pub fn next_departure(
        &mut self,
        mut on_malformed: impl FnMut(Error),
    ) -> Result<Option<Departure>> {
        while self.lines.advance()? {
            match self.parse_row() {
                Ok(departure) => return Ok(Some(departure)),
                Err(error) => {
                    self.stats.malformed += 1;
                    on_malformed(error.context(format!("skipped line {}", self.lines.number)));
                }
            }
        }
        Ok(None)
    }

    /// Returns the counts so far.
    pub fn stats(&self) -> InputStats {
        self.stats
    }

    fn parse_row(&mut self) -> Result<Departure> {
        let (columns, line) = (&self.columns, self.lines.number);
        let row = Row {
            header: &columns.header,
            fields: self.lines.parse()?,
        };
        let (expected, found) = (row.header.len(), row.fields.len());
        ensure!(
            found == expected,
            "expected {expected} fields, found {found}"
        );

        let date = columns.date.map(|indices| row.date(indices)).transpose()?;
        let departure = Departure {
            row: self.stats.rows + 1,
            line,
            key: row.get(columns.key).map(str::to_owned),
            carrier: row.parse(columns.carrier, "a carrier code", |text| text.parse().ok())?,
            origin: row.parse(columns.origin, "an airport code", |text| text.parse().ok())?,
            destination: row.parse(columns.dest, "an airport code", |text| text.parse().ok())?,
            delay: row.delay(columns)?,
            due: None,
        };

        self.stats.rows += 1;
        self.stats.cancelled += u64::from(departure.delay.is_none());
        self.stats.without_tail_number += u64::from(row.get(columns.tailnum).is_none());
        if let Some(date) = date {
            let (first, last) = self.stats.dates.unwrap_or((date, date));
            self.stats.dates = Some((first.min(date), last.max(date)));
        }
        Ok(departure)
    }
}

/// The header and the indices of the columns in use.
#[derive(Debug)]
struct Columns {
    header: StringRecord,
    dep_time: usize,
    dep_delay: usize,
    carrier: usize,
    tailnum: usize,
    origin: usize,
    dest: usize,
    key: usize,
    date: Option<[usize; 3]>,
}

impl Columns {
    fn find(header: &StringRecord, key: &str) -> Result<Self> {
        let find = |name: &str| {
            let index = header.iter().position(|column| column == name);
            index.with_context(|| format!("the header has no column `{name}`"))
        };
        Ok(Self {
            header: header.clone(),
            dep_time: find("dep_time")?,
            dep_delay: find("dep_delay")?,
            carrier: find("carrier")?,
            tailnum: find("tailnum")?,
            origin: find("origin")?,
            dest: find("dest")?,
            key: find(key)?,
            date: match ["year", "month", "day"].map(find) {
                [Ok(year), Ok(month), Ok(day)] => Some([year, month, day]),
                _ => None,
            },
        })
    }
}

/// A row with the same number of fields as the header.
struct Row<'a> {
    header: &'a StringRecord,
    fields: &'a StringRecord,
}

impl Row<'_> {
    /// Returns a field unless its value is missing.
    fn get(&self, index: usize) -> Option<&str> {
        Some(&self.fields[index]).filter(|text| !matches!(*text, "" | "NA"))
    }

    /// Parses a required field. `expected` describes a valid value in the error message.
    fn parse<T>(
        &self,
        index: usize,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<T> {
        self.get(index).and_then(parse).with_context(|| {
            let (column, found) = (&self.header[index], &self.fields[index]);
            format!("expected {expected} in column `{column}`, found `{found:.40}`")
        })
    }

    fn date(&self, [year, month, day]: [usize; 3]) -> Result<Date> {
        let number = |index, expected, range: RangeInclusive<u16>| {
            self.parse(index, expected, |text| {
                text.parse().ok().filter(|n| range.contains(n))
            })
        };
        Ok([
            number(year, "a year", 1..=9999)?,
            number(month, "a month", 1..=12)?,
            number(day, "a day of the month", 1..=31)?,
        ])
    }

    /// Returns the delay, or `None` if the flight has no departure time.
    fn delay(&self, columns: &Columns) -> Result<Option<i32>> {
        if self.get(columns.dep_time).is_none() {
            return Ok(None);
        }
        self.parse(columns.dep_time, "a time of day (HHMM)", |text| {
            text.parse::<u16>()
                .ok()
                .filter(|time| *time <= 2400 && time % 100 < 60)
        })?;
        self.parse(columns.dep_delay, "a number of minutes", |text| {
            text.parse().ok()
        })
        .map(Some)
    }
}

/// Reads lines of bounded length and passes them to the CSV parser one at a time.
#[derive(Debug)]
struct Lines<R> {
    reader: BufReader<R>,
    /// The parser's input is the current line, without its terminator.
    parser: csv::Reader<Cursor<Vec<u8>>>,
    fields: StringRecord,
    /// The number of the current line.
    number: u64,
}

impl<R: Read> Lines<R> {
    fn new(reader: R) -> Self {
        let mut parser = ReaderBuilder::new()
            .flexible(true)
            .terminator(Terminator::Any(b'\n'))
            .from_reader(Cursor::default());
        // Set a placeholder header, so that the parser returns the first line like any other.
        parser.set_byte_headers(ByteRecord::new());
        Self {
            reader: BufReader::new(reader),
            parser,
            fields: StringRecord::new(),
            number: 0,
        }
    }

    /// Advances to the next line that is not empty. Returns `false` at the end of the input.
    fn advance(&mut self) -> io::Result<bool> {
        let line = self.parser.get_mut().get_mut();
        line.clear();
        while line.is_empty() {
            let limit = MAX_LINE_LEN + "\r\n".len();
            if self
                .reader
                .by_ref()
                .take(limit as u64)
                .read_until(b'\n', line)?
                == 0
            {
                return Ok(false);
            }
            self.number += 1;
            if line.ends_with(b"\n") {
                line.truncate(line.len() - if line.ends_with(b"\r\n") { 2 } else { 1 });
            } else if line.len() == limit && self.number > 1 {
                // An overlong header is fatal, so it is not skipped: the line may never end.
                self.reader.skip_until(b'\n')?;
            }
        }
        Ok(true)
    }

    fn current(&self) -> &[u8] {
        self.parser.get_ref().get_ref()
    }

    /// Splits the current line into fields.
    fn parse(&mut self) -> Result<&StringRecord> {
        let line = self.current();
        ensure!(
            line.len() <= MAX_LINE_LEN,
            "the line is longer than {MAX_LINE_LEN} bytes"
        );
        let quotes = line.iter().filter(|&&byte| byte == b'"').count();
        ensure!(quotes % 2 == 0, "the line has an unmatched quote");

        // Seeking resets the state of the parser, which is much cheaper than building a new one.
        self.parser.seek_raw(SeekFrom::Start(0), Position::new())?;
        self.parser
            .read_record(&mut self.fields)
            .map_err(|error| match error.kind() {
                csv::ErrorKind::Utf8 { err, .. } => {
                    anyhow!("field {} is not UTF-8", err.field() + 1)
                }
                _ => error.into(),
            })?;
        Ok(&self.fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "dep_time,dep_delay,carrier,tailnum,origin,dest\n";
    const ROW: &str = "517,2,UA,N14228,EWR,IAH\n";

    fn read(input: &[u8]) -> (Vec<Departure>, Vec<String>, InputStats) {
        let mut reader = FlightReader::new(input, "tailnum").unwrap();
        let mut errors = Vec::new();
        let next = || {
            reader
                .next_departure(|error| errors.push(format!("{error:#}")))
                .unwrap()
        };
        let departures = std::iter::from_fn(next).collect();
        (departures, errors, reader.stats())
    }

    #[test]
    fn malformed_row_is_reported_and_reading_continues() {
        let long_line = "x".repeat(3 * MAX_LINE_LEN);
        let cases: [(&[u8], &str); 9] = [
            (b"517,2,UA", "expected 6 fields, found 3"),
            (b"517,2,UA,N1,EWR,IAH,x", "expected 6 fields, found 7"),
            (b"517,2,UA,N1,EWR,\"IAH", "the line has an unmatched quote"),
            (b"517,2,U\xff,N1,EWR,IAH", "field 3 is not UTF-8"),
            (
                b"575,2,UA,N1,EWR,IAH",
                "expected a time of day (HHMM) in column `dep_time`",
            ),
            (
                b"517,NA,UA,N1,EWR,IAH",
                "expected a number of minutes in column `dep_delay`",
            ),
            (
                b"517,2,,N1,EWR,IAH",
                "expected a carrier code in column `carrier`, found ``",
            ),
            (
                b"517,2,UA,N1,EWR,Houston Intercontinental",
                "expected an airport code",
            ),
            (long_line.as_bytes(), "the line is longer than 65536 bytes"),
        ];
        for (line, message) in cases {
            let input = [
                HEADER.as_bytes(),
                ROW.as_bytes(),
                line,
                b"\n",
                ROW.as_bytes(),
            ]
            .concat();
            let (departures, errors, stats) = read(&input);
            let positions: Vec<_> = departures.iter().map(|d| (d.row, d.line)).collect();
            assert_eq!(positions, [(1, 2), (2, 4)], "{message}");
            assert_eq!(
                (stats.rows, stats.malformed, errors.len()),
                (2, 1, 1),
                "{message}"
            );
            assert!(
                errors[0].starts_with(&format!("skipped line 3: {message}")),
                "{errors:?}"
            );
        }
    }

    #[test]
    fn accepts_bom_crlf_blank_lines_quotes_and_any_column_order() {
        let (departures, errors, stats) = read(
            b"\xef\xbb\xbfdest,origin,tailnum,carrier,dep_delay,dep_time\r\n\r\n\
              IAH,EWR,\"N,\"\"1\",UA,-3,517\r\n\nLAX,JFK,NA,AA,NA,NA",
        );
        assert_eq!(errors, [""; 0]);
        let rows: Vec<_> = departures
            .iter()
            .map(|d| (d.line, d.key.as_deref(), &*d.destination, d.delay))
            .collect();
        assert_eq!(
            rows,
            [(3, Some("N,\"1"), "IAH", Some(-3)), (5, None, "LAX", None)]
        );
        assert_eq!((stats.cancelled, stats.without_tail_number), (1, 1));
    }

    #[test]
    fn date_range_covers_only_valid_rows() {
        let input = format!("year,month,day,{HEADER}2013,10,1,{ROW}2013,13,1,{ROW}2013,2,9,{ROW}");
        let (_, errors, stats) = read(input.as_bytes());
        assert_eq!(
            errors,
            ["skipped line 3: expected a month in column `month`, found `13`"]
        );
        assert_eq!(stats.dates, Some(([2013, 2, 9], [2013, 10, 1])));
    }

    #[test]
    fn endless_header_is_an_error() {
        let error = FlightReader::new(io::repeat(0), "tailnum").err().unwrap();
        assert_eq!(
            format!("{error:#}"),
            "invalid header: the line is longer than 65536 bytes"
        );
    }
}
