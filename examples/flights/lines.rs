//! Splits the input into lines, and each line into fields.

use std::io::{self, BufRead, BufReader, Cursor, Read, SeekFrom};

use anyhow::{Result, anyhow, ensure};
use csv::{ByteRecord, Position, ReaderBuilder, StringRecord, Terminator};

/// The maximum length of a line in bytes. A longer line is skipped without being stored.
pub(crate) const MAX_LINE_LEN: usize = 64 * 1024;

/// The maximum length of a line with its terminator.
pub(crate) const LINE_LIMIT: u64 = (MAX_LINE_LEN + "\r\n".len()) as u64;

/// The bytes that end a field and a line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dialect {
    pub(crate) separator: u8,
    pub(crate) terminator: u8,
}

/// Removes the spaces around a field. The parser's own `Trim` would allocate for each row.
pub(crate) fn trim(field: &str) -> &str {
    if field.starts_with(' ') {
        // The parser takes quotes that follow a space for a part of the text.
        field.trim_ascii().trim_matches('"')
    } else {
        field.trim_ascii()
    }
}

/// Reads lines of bounded length and passes them to the CSV parser one at a time.
#[derive(Debug)]
pub(crate) struct Lines<R> {
    reader: BufReader<R>,
    terminator: u8,
    /// The parser's input is the current line, without its terminator.
    parser: csv::Reader<Cursor<Vec<u8>>>,
    fields: StringRecord,
    number: u64,
}

impl<R: Read> Lines<R> {
    pub(crate) fn new(reader: R, dialect: Dialect) -> Self {
        let mut parser = ReaderBuilder::new()
            .flexible(true)
            .delimiter(dialect.separator)
            .terminator(Terminator::Any(dialect.terminator))
            .from_reader(Cursor::default());
        // Set a placeholder header, so that the parser returns the first line like any other.
        parser.set_byte_headers(ByteRecord::new());
        Self {
            reader: BufReader::new(reader),
            terminator: dialect.terminator,
            parser,
            fields: StringRecord::new(),
            number: 0,
        }
    }

    /// Advances to the next line that is not empty. Returns `false` at the end of the input.
    pub(crate) fn advance(&mut self) -> io::Result<bool> {
        let line = self.parser.get_mut().get_mut();
        line.clear();

        while line.is_empty() {
            let mut limited = self.reader.by_ref().take(LINE_LIMIT);
            if limited.read_until(self.terminator, line)? == 0 {
                return Ok(false);
            }
            self.number += 1;

            if line.ends_with(b"\r\n") {
                line.truncate(line.len() - 2);
            } else if line.ends_with(&[self.terminator]) {
                line.pop();
            } else if limited.limit() == 0 {
                self.reader.skip_until(self.terminator)?;
            }
        }
        Ok(true)
    }

    /// Returns the number of the current line, starting at 1.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn current(&self) -> &[u8] {
        self.parser.get_ref().get_ref()
    }

    /// Returns `true` if the current line has only empty fields.
    pub(crate) fn is_blank(&mut self) -> bool {
        self.parse()
            .is_ok_and(|fields| fields.iter().all(|field| trim(field).is_empty()))
    }

    /// Splits the current line into fields.
    pub(crate) fn parse(&mut self) -> Result<&StringRecord> {
        let line = self.current();
        ensure!(
            line.len() <= MAX_LINE_LEN,
            "the line is longer than {MAX_LINE_LEN} bytes"
        );

        // This is faster than counting the quotes.
        let is_in_quotes = line.iter().fold(false, |open, &byte| open ^ (byte == b'"'));
        ensure!(!is_in_quotes, "the line has an unmatched quote");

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
