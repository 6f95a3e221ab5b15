//! Keeping tokens out of text. The library and the command both compile this file.

/// Removes the token from any link to a console.
pub(crate) fn hide_token(line: &str) -> String {
    let is_in_token = |c: char| c.is_ascii_alphanumeric() || "-._~+/=%".contains(c);
    let mut parts = line.split("token=");
    let mut hidden = String::from(parts.next().unwrap_or_default());

    for part in parts {
        hidden += "token=...";
        hidden += part.trim_start_matches(is_in_token);
    }
    hidden
}
