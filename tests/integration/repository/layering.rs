//! The dependencies between the library's modules and files, and where unsafe code may appear.

mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use scan::{Library, Module, Target};

/// Scanning the source is slow, so the tests share the result.
static LIBRARY: LazyLock<Library> = LazyLock::new(Library::read);

/// Every module may import these, and the plain data.
const BASE: [&str; 3] = ["sync", "time", "trace"];

const PLAIN_DATA: [&str; 8] = [
    "backend_kind",
    "position",
    "error",
    "dead_letter",
    "stats",
    "message",
    "policy",
    "store",
];

/// Each module and its other imports. A module imports only earlier ones, which rules out cycles.
const LAYERS: &[(&str, &[&str])] = &[
    ("sync", &[]),
    ("time", &[]),
    ("backend_kind", &[]),
    ("position", &[]),
    ("error", &[]),
    ("dead_letter", &[]),
    ("stats", &[]),
    ("message", &[]),
    ("policy", &[]),
    ("store", &[]),
    ("trace", &[]),
    ("ring", &[]),
    ("wait", &[]),
    ("log", &["ring", "wait"]),
    ("delivery", &["ring", "wait", "log"]),
    ("shutdown", &["wait"]),
    ("executor", &["wait", "shutdown"]),
    (
        "group",
        &["ring", "wait", "log", "delivery", "shutdown", "executor"],
    ),
    (
        "driver",
        &["ring", "wait", "log", "delivery", "executor", "group"],
    ),
    (
        "backend",
        &[
            "ring", "wait", "log", "delivery", "executor", "group", "driver",
        ],
    ),
    ("codec", &["ring", "log", "backend"]),
    (
        "config",
        &[
            "ring", "wait", "log", "delivery", "executor", "group", "backend", "codec",
        ],
    ),
    (
        "broker",
        &[
            "ring", "wait", "log", "delivery", "shutdown", "executor", "group", "driver",
            "backend", "config",
        ],
    ),
    ("select", &["wait", "driver"]),
    ("table", &["wait", "executor", "driver", "config", "broker"]),
    ("dedup", &[]),
    (
        "durable",
        &[
            "ring", "wait", "log", "executor", "group", "backend", "codec", "config", "broker",
        ],
    ),
    (
        "jetstream",
        &[
            "ring", "wait", "log", "executor", "group", "backend", "codec", "config", "broker",
        ],
    ),
    ("sink", &["executor", "broker", "jetstream"]),
    (
        "admin",
        &[
            "ring", "wait", "log", "executor", "group", "backend", "config", "broker", "durable",
        ],
    ),
    ("metrics", &["broker"]),
    ("testing", &[]),
];

/// The modules that do not know where records are stored.
const STORAGE_INDEPENDENT: [&str; 5] = ["delivery", "driver", "group", "log", "ring"];

/// The settings of the delivery state machines, apart from the types named `...Config`.
const DELIVERY_SETTINGS: &[&str] = &["FilterResult"];

/// The types that hold a group's delivery state, which backends use only through `backend::group`.
const DELIVERY_STATE: [&str; 3] = ["Cursor", "Progress", "Window"];

/// For each file, the other files that it imports, and the names that it takes from each.
type FileGraph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<String>>>;

fn file_graph(library: &Library) -> FileGraph<'_> {
    let mut graph = FileGraph::new();
    for module in &library.modules {
        let imports = graph.entry(&module.file).or_default();
        for Target {
            module: other,
            item,
        } in library.dependencies(module)
        {
            if other.file != module.file {
                imports
                    .entry(&other.file)
                    .or_default()
                    .insert(item[0].clone());
            }
        }
    }
    graph
}

/// Whether `from` imports `to`, directly or through other files.
fn reaches(graph: &FileGraph<'_>, from: &str, to: &str) -> bool {
    let mut visited = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(file) = pending.pop() {
        if visited.insert(file) {
            pending.extend(graph[file].keys());
        }
    }
    visited.contains(to)
}

/// Whether the module is part of the state machines that the cursor's lock covers.
fn is_delivery_state(module: &Module) -> bool {
    module.layer() == "delivery"
        && !module.is_within(&["delivery", "cursor"])
        && !module.is_within(&["delivery", "state_lock"])
        && !module.is_within(&["delivery", "source"])
}

fn describe(module: &Module, target: &Target<'_>) -> String {
    let path = [&target.module.path[..], &target.item].concat();
    format!("{} imports {}", module.file, path.join("::"))
}

/// Returns the fields and methods through which `module` gives other modules a delivery state, in
/// the form in which those would use them, such as `.cursor(`.
fn accessors_of_delivery_state(module: &Module) -> Vec<String> {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';

    let mut accessors = Vec::new();
    for item in module.code.split("pub(crate) ").skip(1) {
        let item = item.trim_start_matches("async ");
        let (item, end, suffix) = match item.strip_prefix("fn ") {
            Some(method) => (method, '{', "("),
            None => (item, '\n', ""),
        };

        let declaration = item.split(end).next().unwrap();
        let mut words = declaration.split(is_separator);
        let name = words.next().unwrap();

        // Other items, such as types and imports, begin with a keyword and a space.
        let is_member = !declaration[name.len()..].starts_with(' ');
        if is_member && words.any(|word| DELIVERY_STATE.contains(&word)) {
            accessors.push(format!(".{name}{suffix}"));
        }
    }
    accessors
}

#[track_caller]
fn assert_none(violations: BTreeSet<String>) {
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn modules_import_only_their_lower_layers() {
    let rank = |name: &str| LAYERS.iter().position(|(layer, _)| *layer == name);

    let mut violations = BTreeSet::new();
    let mut imports = 0;
    for module in &LIBRARY.modules {
        // The crate root exports everything, `testing` is written against the public API, and
        // `guides` has no code.
        let layer = module.layer();
        if module.file == "lib.rs" || layer == "testing" || layer == "guides" {
            continue;
        }
        let own_rank = rank(layer).unwrap_or_else(|| panic!("`{layer}` is not in the table"));

        for target in LIBRARY.imports(module) {
            let other = target.module.layer();
            if other == layer {
                continue;
            }
            imports += 1;

            let is_listed = BASE.contains(&other)
                || PLAIN_DATA.contains(&other)
                || LAYERS[own_rank].1.contains(&other);
            let is_lower = rank(other) < Some(own_rank);
            if !(is_listed && is_lower) {
                violations.insert(describe(module, &target));
            }
        }
    }

    assert!(imports > 100, "the scan found only {imports} imports");
    assert_none(violations);
}

#[test]
fn files_form_no_import_cycles() {
    let graph = file_graph(&LIBRARY);

    let mut modules = BTreeSet::new();
    for (file, imports) in &graph {
        for (other, names) in imports {
            if reaches(&graph, other, file) {
                println!("in a cycle: {file} imports {names:?} from {other}");
                modules.insert(file.split(['/', '.']).next().unwrap());
            }
        }
    }

    assert_eq!(Vec::from_iter(modules), [""; 0]);
}

/// A glob would hide from the other tests which file defines a name.
#[test]
fn no_module_is_imported_with_a_glob() {
    let mut violations = BTreeSet::new();
    for module in &LIBRARY.modules {
        for target in LIBRARY.imports(module) {
            if target.item == ["*"] && target.module.file != module.file {
                violations.insert(describe(module, &target));
            }
        }
    }

    assert_none(violations);
}

#[test]
fn delivery_state_uses_no_ring_atomic_lock_or_clock() {
    let mut violations = BTreeSet::new();
    let mut files = 0;
    for module in LIBRARY
        .modules
        .iter()
        .filter(|module| is_delivery_state(module))
    {
        files += 1;

        for target in LIBRARY.dependencies(module) {
            let is_pure = match target.module.layer() {
                "delivery" => is_delivery_state(target.module),
                "time" => target.item[0] == "Timestamp",
                "trace" => true,
                other => PLAIN_DATA.contains(&other),
            };
            if !is_pure {
                violations.insert(describe(module, &target));
            }
        }

        // The same facilities could come from another crate.
        for word in module.words() {
            if word.starts_with("Atomic")
                || ["Instant", "Mutex", "RwLock", "SystemTime"].contains(&word)
            {
                violations.insert(format!("{} uses {word}", module.file));
            }
        }
    }

    assert!(files > 1, "the scan found only {files} files");
    assert_none(violations);
}

#[test]
fn broker_names_only_the_settings_of_delivery_state() {
    let mut violations = BTreeSet::new();
    for module in LIBRARY
        .modules
        .iter()
        .filter(|module| ["broker", "config"].contains(&module.layer()))
    {
        for target in LIBRARY.dependencies(module) {
            let name = target.item[0].as_str();
            let is_setting = name.ends_with("Config") || DELIVERY_SETTINGS.contains(&name);
            if is_delivery_state(target.module) && !is_setting {
                violations.insert(describe(module, &target));
            }
        }
    }

    assert_none(violations);
}

#[test]
fn backends_use_no_cursor_progress_or_window() {
    let in_layers = |layers: &'static [&str]| {
        let modules = LIBRARY.modules.iter();
        modules.filter(|module| layers.contains(&module.layer()))
    };

    // The scan does not know types, so a backend's own methods must have other names than these.
    let accessors: BTreeSet<_> = in_layers(&["group", "backend", "broker"])
        .flat_map(accessors_of_delivery_state)
        .collect();
    assert!(accessors.contains(".cursor(") && accessors.contains(".update("));

    let mut violations = BTreeSet::new();
    for module in in_layers(&["durable", "jetstream"]) {
        // This follows re-exports, so it also finds a type that `backend` passes on.
        for target in LIBRARY.dependencies(module) {
            let name = target.item[0].as_str();
            if target.module.layer() == "delivery" && DELIVERY_STATE.contains(&name) {
                violations.insert(describe(module, &target));
            }
        }

        for accessor in &accessors {
            if module.code.contains(accessor) {
                violations.insert(format!("{} uses {accessor}", module.file));
            }
        }
    }

    assert_none(violations);
}

#[test]
fn core_modules_have_no_cfg_for_storage() {
    let mut modules = BTreeSet::new();
    for module in &LIBRARY.modules {
        if !STORAGE_INDEPENDENT.contains(&module.layer()) {
            continue;
        }

        for feature in ["durable", "jetstream"] {
            if module.code.contains(&format!("feature = \"{feature}\"")) {
                println!("{} has a `cfg` for `{feature}`", module.file);
                modules.insert(module.layer().to_owned());
            }
        }
    }

    assert_none(modules);
}

#[test]
fn unsafe_code_stays_in_ring_and_sync() {
    let mut modules = BTreeSet::new();
    for module in &LIBRARY.modules {
        // The crate root denies the lint, so any other mention of it makes an exception.
        let denials = module.code.matches("#![deny(unsafe_code)]").count();
        let mentions = module
            .words()
            .filter(|word| ["unsafe", "unsafe_code"].contains(word));
        if mentions.count() > denials {
            modules.insert(module.layer().to_owned());
        }
    }

    assert_eq!(Vec::from_iter(modules), ["ring", "sync"]);
}
