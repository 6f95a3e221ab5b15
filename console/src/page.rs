//! The files of the page.

/// A file that is embedded in the program.
pub(crate) struct File {
    /// Its path relative to the console's URL.
    pub(crate) path: &'static str,
    pub(crate) content_type: &'static str,
    pub(crate) content: &'static str,
}

const FILES: &[File] = &[File {
    path: "",
    content_type: "text/html; charset=utf-8",
    content: include_str!("page/index.html"),
}];

/// Returns the file at a path relative to the console's URL.
pub(crate) fn find(path: &str) -> Option<&'static File> {
    FILES.iter().find(|file| file.path == path)
}
