//! Parses CSV rows into departures.
//!
//! Each line is parsed separately, so a quoted field cannot contain a line break. In exchange, a
//! stray quote invalidates one row instead of consuming the rest of the file.
//!
//! The header decides the separator, which is a comma, a semicolon, a tab or a vertical bar. The
//! reader ignores a title above the header, the letter case of column names and codes, spaces around
//! fields, and empty rows. A whole number may be written as `517.0` or `5.17e2`.

mod header;
pub mod input;
mod lines;

use std::io::{Chain, Cursor, Read};
use std::time::Instant;

use anyhow::{Context, Error, Result, ensure};
use arrayvec::ArrayString;
use csv::StringRecord;

use crate::header::{Columns, Header};
use crate::lines::{LINE_LIMIT, Lines, trim};

/// The code of a carrier or an airport, in ASCII capitals and digits.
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
    /// The bytes that were searched for the header, and then the rest of the input.
    lines: Lines<Chain<Cursor<Vec<u8>>, R>>,
    columns: Columns,
    stats: InputStats,
}

impl<R: Read> FlightReader<R> {
    /// Reads the header and finds the required columns, which may be in any order.
    pub fn new(mut reader: R, key_column: &str) -> Result<Self> {
        let mut start = Vec::new();
        reader.by_ref().take(LINE_LIMIT).read_to_end(&mut start)?;
        let header = Header::find(&start, key_column)?;

        let mut flights = Self {
            lines: Lines::new(Cursor::new(start).chain(reader), header.dialect),
            columns: header.columns,
            stats: InputStats::default(),
        };

        // Sorting a file can move its header down, and the rows above it must not pass for a title.
        while flights.lines.advance()? && flights.lines.number() < header.line {
            ensure!(
                flights.parse_row().is_err(),
                "line {} is a flight, but the header is below it, on line {}",
                flights.lines.number(),
                header.line
            );
        }
        Ok(flights)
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
                Err(_) if self.lines.is_blank() => {}
                Err(error) => {
                    self.stats.malformed += 1;
                    on_malformed(error.context(format!("skipped line {}", self.lines.number())));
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
        let (columns, line) = (&self.columns, self.lines.number());
        let row = Row {
            header: &columns.names,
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
            carrier: row.code(columns.carrier, "a carrier code")?,
            origin: row.code(columns.origin, "an airport code")?,
            destination: row.code(columns.dest, "an airport code")?,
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

/// A row with the same number of fields as the header.
struct Row<'a> {
    header: &'a StringRecord,
    fields: &'a StringRecord,
}

impl Row<'_> {
    /// Returns a field unless its value is missing.
    fn get(&self, index: usize) -> Option<&str> {
        Some(trim(&self.fields[index])).filter(|text| !matches!(*text, "" | "NA"))
    }

    /// Describes an invalid field. `expected` describes a valid one.
    fn mismatch(&self, index: usize, expected: &str) -> String {
        let (column, found) = (&self.header[index], &self.fields[index]);
        format!("expected {expected} in column `{column}`, found `{found:.40}`")
    }

    fn code(&self, index: usize, expected: &str) -> Result<Code> {
        let code = self.get(index).and_then(parse_code);
        code.with_context(|| self.mismatch(index, expected))
    }

    /// Parses a required whole number.
    fn number<T: TryFrom<i32>>(
        &self,
        index: usize,
        expected: &str,
        is_valid: impl Fn(&T) -> bool,
    ) -> Result<T> {
        let text = trim(&self.fields[index]);
        let number = match text.parse::<i32>() {
            Ok(number) => Some(number),
            Err(_) => {
                ensure!(
                    !may_have_thousands_separator(text),
                    "`{text}` in column `{}` is ambiguous: it may have decimals or a thousands \
                     separator; write it with digits only",
                    &self.header[index]
                );
                parse_whole_decimal(text)
            }
        };

        number
            .and_then(|number| T::try_from(number).ok())
            .filter(is_valid)
            .with_context(|| self.mismatch(index, expected))
    }

    fn date(&self, [year, month, day]: [usize; 3]) -> Result<Date> {
        Ok([
            self.number(year, "a year", |n| (1..=9999).contains(n))?,
            self.number(month, "a month", |n| (1..=12).contains(n))?,
            self.number(day, "a day of the month", |n| (1..=31).contains(n))?,
        ])
    }

    /// Returns the delay, or `None` if the flight has no departure time.
    fn delay(&self, columns: &Columns) -> Result<Option<i32>> {
        if self.get(columns.dep_time).is_none() {
            return Ok(None);
        }

        let is_time = |time: &u16| *time <= 2400 && time % 100 < 60;
        self.number(columns.dep_time, "a time of day (HHMM)", is_time)?;

        self.number(columns.dep_delay, "a number of minutes", |_| true)
            .map(Some)
    }
}

/// Parses a code, so that another spelling cannot count as another carrier or airport.
fn parse_code(text: &str) -> Option<Code> {
    let is_normal = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit();

    if text.bytes().all(is_normal) {
        Code::from(text).ok()
    } else if text.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        Code::from(&text.to_ascii_uppercase()).ok()
    } else {
        None
    }
}

/// Returns `true` for a number such as `1.000`, which is one in some countries and a thousand in
/// others. `517.000` is not ambiguous, because no time, date or delay reaches 10,000.
fn may_have_thousands_separator(text: &str) -> bool {
    match text.trim_start_matches(['-', '+']).as_bytes() {
        [b'1'..=b'9', b'.' | b',', rest @ ..] => {
            rest.len() == 3 && rest.iter().all(u8::is_ascii_digit)
        }
        _ => false,
    }
}

/// Parses a whole number that has a decimal point, a decimal comma or an exponent.
fn parse_whole_decimal(text: &str) -> Option<i32> {
    let number: f64 = text.replace(',', ".").parse().ok()?;
    let whole = number as i32;

    (f64::from(whole) == number).then_some(whole)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::lines::MAX_LINE_LEN;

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

    const CLEAN: &str = "year,month,day,dep_time,dep_delay,carrier,tailnum,origin,dest\n\
                         2013,1,2,517,-2,UA,N14228,EWR,IAH\n\
                         2013,1,3,NA,NA,AA,NA,JFK,MIA\n";

    /// Returns what the reader makes of `input`, apart from the line numbers.
    fn figures(input: &str) -> String {
        let (mut departures, errors, stats) = read(input.as_bytes());
        for departure in &mut departures {
            departure.line = 0;
        }

        format!("{departures:?} {errors:?} {stats:?}")
    }

    #[track_caller]
    fn assert_same_figures(input: &str) {
        assert_eq!(figures(input), figures(CLEAN), "{input:?}");
    }

    fn header_error(input: &str) -> String {
        let error = FlightReader::new(input.as_bytes(), "tailnum").unwrap_err();
        format!("{error:#}")
    }

    #[test]
    fn other_separators_give_the_same_figures() {
        for separator in [";", "\t", "|"] {
            assert_same_figures(&CLEAN.replace(',', separator));
        }
    }

    #[test]
    fn lines_that_end_with_cr_give_the_same_figures() {
        assert_same_figures(&CLEAN.replace('\n', "\r"));
    }

    #[test]
    fn rows_with_lf_below_a_header_with_cr_are_reported() {
        let (departures, errors, _) = read(CLEAN.replacen('\n', "\r", 1).as_bytes());

        assert_eq!(departures, []);
        assert_eq!(errors, ["skipped line 2: expected 9 fields, found 17"]);
    }

    #[test]
    fn letter_case_of_the_header_is_ignored() {
        let (header, rows) = CLEAN.split_once('\n').unwrap();

        assert_same_figures(&format!("{}\n{rows}", header.to_uppercase()));
    }

    #[test]
    fn letter_case_of_a_code_is_ignored() {
        assert_same_figures(&CLEAN.replace("UA", "ua").replace("EWR", "Ewr"));
    }

    #[test]
    fn code_with_other_characters_than_letters_and_digits_is_reported() {
        for code in ["EWR.", "ＥＷＲ", "E WR"] {
            let (_, errors, _) = read(CLEAN.replace("EWR", code).as_bytes());

            let message = format!("expected an airport code in column `origin`, found `{code}`");
            assert_eq!(errors, [format!("skipped line 2: {message}")]);
        }
    }

    #[test]
    fn spaces_around_fields_are_ignored() {
        assert_same_figures(&CLEAN.replace(',', " , "));
        assert_same_figures(&CLEAN.replace(",UA", ", \"UA\""));
    }

    #[test]
    fn whole_numbers_may_have_a_point_or_an_exponent() {
        assert_same_figures(&CLEAN.replace("2013,1,2,517,-2", "2013.0,1e0,2.00,5.17E+02,-2.0"));
        assert_same_figures(&CLEAN.replace(',', ";").replace("517", "517,0"));
    }

    #[test]
    fn fractional_huge_and_ambiguous_numbers_are_reported() {
        for (delay, message) in [
            ("2.5", "expected a number of minutes"),
            ("1e10", "expected a number of minutes"),
            ("NaN", "expected a number of minutes"),
            ("inf", "expected a number of minutes"),
            ("1.000", "`1.000` in column `dep_delay` is ambiguous"),
            ("\"-1,000\"", "`-1,000` in column `dep_delay` is ambiguous"),
        ] {
            let (departures, errors, _) = read(CLEAN.replace("-2", delay).as_bytes());

            assert_eq!((departures.len(), errors.len()), (1, 1), "{delay}");
            assert!(errors[0].contains(message), "{errors:?}");
        }
    }

    #[test]
    fn empty_rows_are_ignored() {
        assert_same_figures(&CLEAN.replace('\n', "\n,,,,,,,,\n  \n\"\", ,\n"));
    }

    #[test]
    fn lines_above_the_header_are_ignored_but_keep_their_numbers() {
        for title in ["Departures,,,\n,,,", "sep=,\n", "5\" of snow\norigin,EWR"] {
            let input = format!("{title}\n{CLEAN}");

            assert_same_figures(&input);
            assert_eq!(read(input.as_bytes()).0[0].line, 4);
        }
    }

    #[test]
    fn flight_above_the_header_is_an_error() {
        assert_eq!(
            header_error(&format!("{ROW}{HEADER}{ROW}")),
            "line 1 is a flight, but the header is below it, on line 2"
        );
    }

    #[test]
    fn missing_column_is_reported_with_the_most_likely_header() {
        assert_eq!(
            header_error("Departures\ndep_time;delay;carrier\n517;2;UA\n"),
            "the header has no column `dep_delay`; line 2 is `dep_time;delay;carrier`"
        );
    }

    #[test]
    fn repeated_column_is_reported_with_the_header() {
        let header = format!("DEST,{}", HEADER.trim());

        assert_eq!(
            header_error(&header),
            format!("the header has more than one column `dest`; line 1 is `{header}`")
        );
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
