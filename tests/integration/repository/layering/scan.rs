//! Reads the library's modules, and resolves the paths in them.
//!
//! The scan is textual, and relies on the layout that rustfmt produces. It reads the code of all
//! features and platforms, but no test modules. It does not know types, so it cannot see which file
//! defines a method.

use std::collections::BTreeMap;
use std::fs;
use std::iter::Peekable;
use std::path::Path;

/// A module of the library, either a file or a `mod` block.
pub(super) struct Module {
    /// The path from the crate root, which is empty for the root itself.
    pub(super) path: Vec<String>,
    /// The file, relative to `src`.
    pub(super) file: String,
    /// The code without comment lines and child modules.
    pub(super) code: String,
    /// The paths that the code depends on, as written.
    used: Vec<Vec<String>>,
    /// The paths of its `pub use` declarations, as written.
    exported: Vec<Vec<String>>,
    /// The path that each imported or re-exported name stands for.
    aliases: BTreeMap<String, Vec<String>>,
}

/// What a path refers to.
pub(super) struct Target<'a> {
    pub(super) module: &'a Module,
    /// The rest of the path, which is empty if the path refers to the module itself.
    pub(super) item: Vec<String>,
}

pub(super) struct Library {
    pub(super) modules: Vec<Module>,
}

impl Module {
    /// Returns the top-level module that contains this one, or "" for the crate root.
    pub(super) fn layer(&self) -> &str {
        self.path.first().map_or("", String::as_str)
    }

    pub(super) fn is_within(&self, ancestor: &[&str]) -> bool {
        self.path.len() >= ancestor.len() && self.path[..ancestor.len()] == *ancestor
    }

    /// Returns the identifiers and keywords of the code.
    pub(super) fn words(&self) -> impl Iterator<Item = &str> {
        tokenize(&self.code)
            .into_iter()
            .filter(|token| is_word(token))
    }

    fn new(path: Vec<String>, file: String, code: String) -> Self {
        let mut used = Vec::new();
        let mut exported = Vec::new();
        let mut aliases = BTreeMap::new();

        let mut tokens = tokenize(&code).into_iter().peekable();
        let mut previous = "";
        while let Some(token) = tokens.next() {
            // `use<..>` is a bound of an `impl Trait`.
            if token == "use" && tokens.peek() != Some(&"<") {
                let is_public = previous == "pub" || previous == ")";
                let paths = if is_public { &mut exported } else { &mut used };

                for (name, path) in parse_use_tree(&mut tokens, Vec::new()) {
                    // In `use a::a`, the first `a` does not refer to the new name.
                    if name != path[0] {
                        aliases.insert(name, path.clone());
                    }
                    paths.push(path);
                }
            } else if is_word(token) && ![".", "::"].contains(&previous) {
                let mut path = vec![token.to_owned()];
                while tokens.next_if_eq(&"::").is_some() {
                    path.extend(tokens.next().map(str::to_owned));
                }
                used.push(path);
            }
            previous = token;
        }

        Self {
            path,
            file,
            code,
            used,
            exported,
            aliases,
        }
    }
}

impl Library {
    pub(super) fn read() -> Self {
        let mut library = Self {
            modules: Vec::new(),
        };
        library.read_file(Vec::new());
        library
    }

    /// Returns what the module imports or re-exports from the library, as it names them.
    pub(super) fn imports<'a>(&'a self, module: &'a Module) -> Vec<Target<'a>> {
        let mut imports = Vec::new();
        for path in module.used.iter().chain(&module.exported) {
            // A single word is a local name, or the `crate` or `super` of a visibility.
            if path.len() > 1 {
                imports.push(self.locate(module, path));
            }
        }
        imports
    }

    /// Returns the definitions of the items that the module uses. A re-export is not a use.
    ///
    /// A local name, or an item of another crate, counts as defined by the module that names it.
    pub(super) fn dependencies<'a>(&'a self, module: &'a Module) -> Vec<Target<'a>> {
        let mut dependencies = Vec::new();
        for path in &module.used {
            let mut target = self.locate(module, path);
            while let Some(name) = target.item.first() {
                let Some(alias) = target.module.aliases.get(name) else {
                    break;
                };
                target = self.locate(target.module, &[alias, &target.item[1..]].concat());
            }

            // A module's name alone uses nothing, and may be a variable of the same name.
            if !target.item.is_empty() {
                dependencies.push(target);
            }
        }
        dependencies
    }

    /// Follows `path` from `module` for as long as it names modules.
    fn locate<'a>(&'a self, mut module: &'a Module, mut path: &[String]) -> Target<'a> {
        while let Some((segment, rest)) = path.split_first() {
            let mut next = module.path.clone();
            match segment.as_str() {
                "crate" => next.clear(),
                "self" => {}
                "super" => _ = next.pop(),
                _ => next.push(segment.clone()),
            }

            let Some(next) = self.modules.iter().find(|module| module.path == next) else {
                break;
            };
            module = next;
            path = rest;
        }
        Target {
            module,
            item: path.to_vec(),
        }
    }

    fn read_file(&mut self, path: Vec<String>) {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src");
        let stem = path.join("/");
        let file = if path.is_empty() {
            "lib.rs".to_owned()
        } else if root.join(&stem).join("mod.rs").exists() {
            format!("{stem}/mod.rs")
        } else {
            format!("{stem}.rs")
        };

        let text = fs::read_to_string(root.join(&file))
            .unwrap_or_else(|error| panic!("cannot read {file}: {error}"));
        let lines: Vec<&str> = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"))
            .collect();
        self.read_module(path, &file, &lines);
    }

    /// Adds the module that consists of `lines`, and its descendants.
    fn read_module(&mut self, path: Vec<String>, file: &str, lines: &[&str]) {
        let mut code = String::new();
        let mut is_test = false;

        let mut lines = lines.iter().copied();
        while let Some(line) = lines.next() {
            let item = line.trim_start();
            let Some(name) = declared_module(item) else {
                let marks_test = item == "#[cfg(test)]" || item.starts_with("#[cfg(all(test,");
                is_test = item.starts_with("#[") && (is_test || marks_test);
                code.extend([line, "\n"]);
                continue;
            };

            let child = [&path[..], &[name.to_owned()]].concat();
            if item.ends_with('{') {
                let indentation = &line[..line.len() - item.len()];
                let end = format!("{indentation}}}");
                let block: Vec<&str> = lines.by_ref().take_while(|line| *line != end).collect();
                if !is_test {
                    self.read_module(child, file, &block);
                }
            } else if !is_test {
                self.read_file(child);
            }
            is_test = false;
        }

        self.modules.push(Module::new(path, file.to_owned(), code));
    }
}

/// Returns `name` for the lines `mod name;` and `mod name {`, with any visibility.
fn declared_module(line: &str) -> Option<&str> {
    let (visibility, rest) = line.split_once("mod ")?;
    if !visibility.is_empty() && !visibility.starts_with("pub") {
        return None;
    }
    rest.strip_suffix(';').or(rest.strip_suffix(" {"))
}

/// Returns the names that a `use` tree declares, each with its full path.
fn parse_use_tree<'a>(
    tokens: &mut Peekable<impl Iterator<Item = &'a str>>,
    mut path: Vec<String>,
) -> Vec<(String, Vec<String>)> {
    // A leading `::` selects another crate. No module has the empty name.
    if tokens.next_if_eq(&"::").is_some() {
        path.push(String::new());
    }

    while let Some(segment) = tokens.next_if(|token| *token != "{") {
        if segment != "self" {
            path.push(segment.to_owned());
        }
        if tokens.next_if_eq(&"::").is_some() {
            continue;
        }

        let name = match tokens.next_if_eq(&"as") {
            Some(_) => tokens.next().unwrap().to_owned(),
            None => path.last().unwrap().clone(),
        };
        return vec![(name, path)];
    }

    let mut names = Vec::new();
    assert_eq!(tokens.next(), Some("{"));
    while tokens.next_if_eq(&"}").is_none() {
        names.extend(parse_use_tree(tokens, path.clone()));
        tokens.next_if_eq(&",");
    }
    names
}

/// Splits code into words, string literals, `::`, `..` and single characters.
fn tokenize(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let symbol = ["::", "..", "'\"'"]
            .into_iter()
            .find(|symbol| rest.starts_with(symbol));
        let length = if let Some(symbol) = symbol {
            symbol.len()
        } else if rest.starts_with("//") {
            rest.find('\n').unwrap()
        } else if first == '"' {
            string_length(rest)
        } else if is_word(rest) {
            rest.find(|c| !is_word_character(c)).unwrap()
        } else {
            first.len_utf8()
        };

        if !rest.starts_with("//") {
            tokens.push(&rest[..length]);
        }
        rest = rest[length..].trim_start();
    }
    tokens
}

/// Returns the length of the string literal at the start of `code`, with its quotes.
fn string_length(code: &str) -> usize {
    let mut bytes = code.bytes().enumerate().skip(1);
    while let Some((index, byte)) = bytes.next() {
        match byte {
            b'"' => return index + 1,
            b'\\' => _ = bytes.next(),
            _ => {}
        }
    }
    panic!("a string literal does not end: {code}");
}

fn is_word(token: &str) -> bool {
    token.starts_with(is_word_character)
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}
