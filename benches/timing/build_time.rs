//! Measures how long programs that use ringlog take to compile in the debug profile.
//!
//! Run it with `cargo bench -p ringlog-benches --bench build_time`. It generates the programs in a
//! temporary directory and builds them offline. Under `cargo test` it does nothing.

use std::path::Path;
use std::process::Command;
use std::time::Instant;
use std::{env, fs};

use anyhow::{Result, ensure};
use indicatif::ProgressIterator;
use ringlog_benches::progress_bar;
use ringlog_benches::results::{Results, Row};
use tempfile::TempDir;

const RINGLOG: &str = r#"{
    #[derive(Clone)]
    struct Greeting(&'static str);
    let broker = ringlog::Broker::new();
    let topic = broker.create_topic("hello", ringlog::TopicConfig::<Greeting>::new()).unwrap();
    topic.subscribe(|greeting| Ok(println!("{}", greeting.0))).unwrap();
    assert!(topic.publish(Greeting("hello")).is_ok());
    broker.close().unwrap();
}"#;

const CROSSBEAM: &str = r#"{
    #[derive(Clone)]
    struct Greeting(&'static str);
    let (sender, receiver) = crossbeam_channel::bounded::<Greeting>(1024);
    let thread = std::thread::spawn(move || println!("{}", receiver.recv().unwrap().0));
    assert!(sender.send(Greeting("hello")).is_ok());
    thread.join().unwrap();
}"#;

fn main() -> Result<()> {
    if !env::args().any(|arg| arg == "--bench") {
        return Ok(());
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let ringlog = format!("ringlog-broker = {{ path = {root:?} }}");
    let one = Program::new(&root, &ringlog, RINGLOG)?;
    // Each copy of the block declares a payload type of its own.
    let five = Program::new(&root, &ringlog, &RINGLOG.repeat(5))?;
    let peer = Program::new(&root, r#"crossbeam-channel = "0.5""#, CROSSBEAM)?;

    let cold = measure("cold build", 3, || {
        Ok((one.build_cold()?, peer.build_cold()?))
    })?;
    five.build()?;
    let warm = measure("rebuild", 5, || Ok((five.rebuild()?, one.rebuild()?)))?;
    let cold = Row::new(
        "Cold debug build of hello world",
        "crossbeam-channel",
        "ms",
        &cold,
    );
    let warm = Row::new(
        "Incremental rebuild, five payload types",
        "one type",
        "ms",
        &warm,
    );
    let results = Results {
        rows: vec![cold, warm],
        charts: Vec::new(),
    };
    print!("{results}");
    results.save("build_time")
}

fn measure<T>(name: &'static str, rounds: u64, round: impl Fn() -> Result<T>) -> Result<Vec<T>> {
    (0..rounds)
        .progress_with(progress_bar(rounds).with_message(name))
        .map(|_| round())
        .collect()
}

/// A generated package. Its build methods return the elapsed time in milliseconds.
struct Program(TempDir);

impl Program {
    fn new(root: &Path, dependency: &str, body: &str) -> Result<Self> {
        let directory = TempDir::new()?;
        let path = directory.path();
        let package = "[workspace]\n[package]\nname = \"hello\"\nedition = \"2024\"";
        fs::write(
            path.join("Cargo.toml"),
            format!("{package}\n[dependencies]\n{dependency}\n"),
        )?;
        // The workspace's lock file selects versions that have already been downloaded.
        fs::copy(root.join("Cargo.lock"), path.join("Cargo.lock"))?;
        fs::create_dir(path.join("src"))?;
        fs::write(
            path.join("src/main.rs"),
            format!("fn main() {{ {body} }}\n"),
        )?;
        Ok(Self(directory))
    }

    fn build_cold(&self) -> Result<f64> {
        self.cargo("clean")?;
        self.build()
    }

    /// Edits the program, and builds it without its dependencies.
    fn rebuild(&self) -> Result<f64> {
        let path = self.0.path().join("src/main.rs");
        fs::write(&path, fs::read_to_string(&path)?.replace("hello", "hello!"))?;
        self.build()
    }

    fn build(&self) -> Result<f64> {
        let start = Instant::now();
        self.cargo("build")?;
        Ok(start.elapsed().as_secs_f64() * 1e3)
    }

    fn cargo(&self, command: &str) -> Result<()> {
        let output = Command::new(env!("CARGO"))
            .args([command, "--offline", "--target-dir", "target"])
            .current_dir(&self.0)
            // A compiler cache would make the builds warm, and the other settings are not defaults.
            .env("RUSTC_WRAPPER", "")
            .env_remove("RUSTFLAGS")
            .env_remove("CARGO_INCREMENTAL")
            .output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cargo {command} failed:\n{errors}");
        Ok(())
    }
}
