//! The text of a payload, whose length is limited.

use std::io;

/// The most bytes of text that a payload has.
pub(super) const MAX_LEN: usize = 16 * 1024;

/// A JSON parser accepts about 128 levels. A client needs some for the page around a payload.
pub(super) const MAX_DEPTH: usize = 100;

/// UTF-8 text that fails when it is asked to hold more than [`MAX_LEN`] bytes.
#[derive(Default)]
pub(super) struct LimitedText {
    bytes: Vec<u8>,
    is_exceeded: bool,
}

impl LimitedText {
    pub(super) fn is_exceeded(&self) -> bool {
        self.is_exceeded
    }

    /// Returns the text, without a last character that the limit has split.
    pub(super) fn into_string(self) -> String {
        let first = self.bytes.utf8_chunks().next();

        first.map_or("", |chunk| chunk.valid()).to_owned()
    }
}

impl io::Write for LimitedText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = MAX_LEN - self.bytes.len();
        self.bytes.extend(&bytes[..bytes.len().min(room)]);

        if bytes.len() > room {
            self.is_exceeded = true;
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
