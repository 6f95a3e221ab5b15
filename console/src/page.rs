//! The files of the page. Its entry point is `page/main.js`, and its tests are in the repository's
//! `tests/browser`.

/// A file that is embedded in the program.
pub(crate) struct File {
    /// Its path relative to the console's URL.
    pub(crate) path: &'static str,
    pub(crate) content_type: &'static str,
    pub(crate) content: &'static str,
}

/// Embeds one of the page's ES modules.
macro_rules! module {
    ($name:literal) => {
        File {
            path: $name,
            content_type: "text/javascript; charset=utf-8",
            content: include_str!(concat!("page/", $name)),
        }
    };
}

const FILES: &[File] = &[
    File {
        path: "",
        content_type: "text/html; charset=utf-8",
        content: include_str!("page/index.html"),
    },
    File {
        path: "icon.svg",
        content_type: "image/svg+xml",
        content: include_str!("page/icon.svg"),
    },
    File {
        path: "style.css",
        content_type: "text/css; charset=utf-8",
        content: include_str!("page/style.css"),
    },
    module!("api.js"),
    module!("backup.js"),
    module!("chart.js"),
    module!("dead-letter-changes.js"),
    module!("dead-letters.js"),
    module!("dialog.js"),
    module!("dom.js"),
    module!("format.js"),
    module!("graph.js"),
    module!("group-charts.js"),
    module!("group-table.js"),
    module!("group.js"),
    module!("key-search.js"),
    module!("layout.js"),
    module!("main.js"),
    module!("overview.js"),
    module!("paged-list.js"),
    module!("payload.js"),
    module!("poller.js"),
    module!("record-table.js"),
    module!("records.js"),
    module!("retries.js"),
    module!("router.js"),
    module!("samples.js"),
    module!("search-input.js"),
    module!("seek.js"),
    module!("session.js"),
    module!("sign-in.js"),
    module!("topic.js"),
    module!("unopened.js"),
    module!("widgets.js"),
];

/// Returns the file at a path relative to the console's URL.
pub(crate) fn find(path: &str) -> Option<&'static File> {
    FILES.iter().find(|file| file.path == path)
}
