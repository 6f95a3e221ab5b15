//! The links in the Markdown files resolve, and those of the guides do so in rustdoc too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{BrokenLink, Event, LinkType, Options, Parser, Tag, TagEnd};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn markdown_files(directory: &Path) -> Vec<PathBuf> {
    files_with_extension(directory, ".md")
}

/// Returns the matching files below a directory, apart from hidden ones and the output of builds.
fn files_with_extension(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "target" {
            continue;
        }

        if entry.file_type().unwrap().is_dir() {
            files.extend(files_with_extension(&entry.path(), extension));
        } else if name.ends_with(extension) {
            files.push(entry.path());
        }
    }
    files
}

fn pages_in_rustdoc() -> Vec<PathBuf> {
    let mut pages = markdown_files(&root().join("docs/guides"));
    pages.extend(markdown_files(&root().join("docs/reference")));
    pages
}

#[derive(Default)]
struct Page {
    anchors: BTreeSet<String>,
    /// The targets of inline links and of images.
    inline: Vec<String>,
    /// The target of each label that a link uses, which is empty if the label has no definition.
    labelled: BTreeMap<String, String>,
}

impl Page {
    fn read(file: &Path) -> Self {
        let text = fs::read_to_string(file).unwrap();
        let undefined = |_: BrokenLink<'_>| Some(("".into(), "".into()));
        let events =
            Parser::new_with_broken_link_callback(&text, Options::ENABLE_TABLES, Some(undefined));

        let mut page = Self::default();
        let mut heading = String::new();
        for event in events {
            match event {
                Event::Start(Tag::Heading { .. }) => heading.clear(),
                Event::Text(text) | Event::Code(text) => heading += &text,
                Event::End(TagEnd::Heading(_)) => _ = page.anchors.insert(anchor(&heading)),
                Event::Start(
                    Tag::Link {
                        link_type: LinkType::Inline,
                        dest_url,
                        ..
                    }
                    | Tag::Image { dest_url, .. },
                ) => {
                    page.inline.push(dest_url.into_string());
                }
                Event::Start(Tag::Link { id, dest_url, .. }) if !id.is_empty() => {
                    page.labelled
                        .insert(id.into_string(), dest_url.into_string());
                }
                _ => {}
            }
        }
        page
    }
}

/// Returns the anchor that GitHub and rustdoc give a heading.
fn anchor(heading: &str) -> String {
    let mut anchor = heading.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
    anchor
}

fn resolves(file: &Path, target: &str) -> bool {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    if path.is_empty() {
        return Page::read(file).anchors.contains(anchor);
    }

    let path = file.parent().unwrap().join(path);
    path.exists() && (anchor.is_empty() || Page::read(&path).anchors.contains(anchor))
}

#[test]
fn relative_links_and_anchors_resolve() {
    let files = markdown_files(root());
    assert!(files.contains(&root().join("README.md")));

    let mut broken = Vec::new();
    for file in files {
        let page = Page::read(&file);
        let inline = page.inline.iter().map(|target| (target, target));

        for (label, target) in inline.chain(&page.labelled) {
            if !target.contains("://") && !resolves(&file, target) {
                broken.push(format!("{}: {label}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// `cargo doc` checks that the items in `links.md` exist. It does not check the anchors, or that the
/// file defines every label.
#[test]
fn links_of_the_guides_are_defined_for_rustdoc() {
    let definitions = fs::read_to_string(root().join("src/guides/links.md")).unwrap();
    let mut for_rustdoc = BTreeMap::new();
    for (label, definition) in Parser::new(&definitions).reference_definitions().iter() {
        for_rustdoc.insert(label.to_owned(), definition.dest.to_string());
    }

    let mut unused = for_rustdoc.clone();
    for file in pages_in_rustdoc() {
        let page = Page::read(&file);
        for target in page.inline {
            let works_in_rustdoc = target.starts_with('#') || target.contains("://");
            assert!(works_in_rustdoc, "{file:?} needs a label for `{target}`");
        }

        for (label, target) in page.labelled {
            let Some(item) = for_rustdoc.get(&label) else {
                panic!("src/guides/links.md does not define `{label}`");
            };
            if let Some((_, anchor)) = target.split_once('#') {
                assert!(
                    item.ends_with(&format!("#{anchor}")),
                    "`{item}` is not `{target}`"
                );
            }
            unused.remove(&label);
        }
    }
    assert!(unused.is_empty(), "no guide uses {unused:#?}");
}

/// `cargo doc` checks the module in a link such as `guides::pipeline#adding-stages`, but not the
/// anchor.
#[test]
fn anchors_in_doc_comments_exist_in_the_guides() {
    let mut pages = BTreeMap::new();
    for file in pages_in_rustdoc() {
        let module = match file.file_stem().unwrap().to_str().unwrap() {
            "async" => "async_code".to_owned(),
            stem => stem.replace('-', "_"),
        };
        pages.insert(module, Page::read(&file));
    }

    let mut broken = Vec::new();
    for file in files_with_extension(&root().join("src"), ".rs") {
        let text = fs::read_to_string(&file).unwrap();
        for rest in text.split("guides::").skip(1) {
            let link = rest.split([')', '\n']).next().unwrap();
            let link = link.trim_start_matches("reference::");
            if let Some((module, anchor)) = link.split_once('#')
                && !pages[module].anchors.contains(anchor)
            {
                broken.push(format!("{}: {link}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
