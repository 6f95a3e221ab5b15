//! The headers of a NATS message.
//!
//! The server stores any bytes as headers. The client closes its connection when it receives a
//! message whose headers it cannot parse. It also mistakes a message with a status code for a
//! notice from the server. [`parse`] reports a defect in both cases, and otherwise agrees with the
//! client.

use std::collections::BTreeMap;

use async_nats::HeaderMap;

const VERSION: &str = "NATS/1.0";

/// The values of a repeated name are joined with commas, as in HTTP.
pub(super) type Headers = BTreeMap<String, String>;

/// Why the client cannot receive a message. It completes the phrase "its headers ...".
pub(super) type Defect = &'static str;

pub(super) fn is_valid_name(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_graphic() && c != ':')
}

/// Returns `true` if a receiver gets the value unchanged.
pub(super) fn is_valid_value(value: &str) -> bool {
    !value.contains(['\r', '\n']) && value.trim() == value
}

/// Converts the headers that the client has received.
pub(super) fn from_client(received: Option<&HeaderMap>) -> Headers {
    let mut headers = Headers::new();

    for (name, values) in received.into_iter().flat_map(HeaderMap::iter) {
        for value in values {
            append(&mut headers, name.as_ref(), value.as_str());
        }
    }
    headers
}

/// Returns the well-formed headers of a block, and one of its defects if it has any.
pub(super) fn parse(block: &[u8]) -> (Headers, Option<Defect>) {
    let mut headers = Headers::new();
    let mut defect = None;

    let text = String::from_utf8_lossy(block);
    let mut lines = text.lines().peekable();
    if lines.next().map(str::trim_end) != Some(VERSION) {
        defect = Some("have a status code or an unknown version");
    }

    while let Some(line) = lines.next() {
        if line.is_empty() {
            continue;
        }

        let header = line.split_once(':').filter(|(name, _)| is_valid_name(name));
        let Some((name, value)) = header else {
            defect = Some("have a line without a valid name");
            continue;
        };

        // A line that starts with whitespace continues the value.
        let mut value = value.to_owned();
        while let Some(more) = lines.next_if(|line| line.starts_with(char::is_whitespace)) {
            value.push_str(more);
        }
        append(&mut headers, name, &value.replace('\r', " "));
    }

    if std::str::from_utf8(block).is_err() {
        defect = Some("are not UTF-8");
    }
    (headers, defect)
}

/// Writes a block of valid headers, including the empty line that ends it.
pub(super) fn write(headers: &Headers, buffer: &mut Vec<u8>) {
    buffer.extend_from_slice(VERSION.as_bytes());

    for (name, value) in headers {
        debug_assert!(is_valid_name(name) && is_valid_value(value));

        for part in ["\r\n", name, ": ", value] {
            buffer.extend_from_slice(part.as_bytes());
        }
    }
    buffer.extend_from_slice(b"\r\n\r\n");
}

/// Returns the length of the block that [`write()`] has put at the start of `bytes`.
pub(super) fn block_len(bytes: &[u8]) -> usize {
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n");
    end.map_or(0, |end| end + 4)
}

fn append(headers: &mut Headers, name: &str, value: &str) {
    let joined = headers.entry(name.to_owned()).or_default();
    let value = value.trim();

    if !joined.is_empty() && !value.is_empty() {
        joined.push_str(", ");
    }
    joined.push_str(value);
}
