//! End-to-end tests that run the program with captured output streams.

use std::ffi::OsString;
use std::io::{self, Cursor, Write};
use std::time::{Duration, Instant};

use clap::Parser;
use flights::{Departure, FlightReader};
use tempfile::NamedTempFile;
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use crate::jobs::{Routes, Worker};
use crate::{Args, Status, pipeline, replay, run};

const HEADER: &str = "dep_time,dep_delay,carrier,tailnum,origin,dest\n";
const ROW: &str = "517,2,UA,N14228,EWR,IAH\n";

/// Returns the exit status and stderr.
fn run_with_stdout(args: &[&str], stdout: &mut dyn Write) -> (Status, String) {
    let command_line = ["pipeline", "--no-progress"]
        .iter()
        .chain(args)
        .map(OsString::from);
    let mut stderr = Vec::new();
    let status = run(command_line, stdout, &mut stderr, |_| {});
    (status, String::from_utf8(stderr).unwrap())
}

/// Returns the exit status, stdout and stderr.
fn run_with(args: &[&str]) -> (Status, String, String) {
    let mut stdout = Vec::new();
    let (status, stderr) = run_with_stdout(args, &mut stdout);
    (status, String::from_utf8(stdout).unwrap(), stderr)
}

fn temp_file(content: impl AsRef<[u8]>) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(content.as_ref()).unwrap();
    file
}

fn path(file: &NamedTempFile) -> &str {
    file.path().to_str().unwrap()
}

/// Returns an uncompressed archive in which each file has a header and one row.
fn archive(names: &[&str]) -> Vec<u8> {
    let options = SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    let mut writer = ZipWriter::new(Cursor::new(Vec::new()));
    for name in names {
        writer.start_file(*name, options).unwrap();
        write!(writer, "{HEADER}{ROW}").unwrap();
    }
    writer.finish().unwrap().into_inner()
}

/// Asserts that `text` contains `expected`, ignoring the alignment of columns.
#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        words.contains(expected),
        "`{expected}` is missing from:\n{text}"
    );
}

#[test]
fn sample_report_has_expected_values() {
    let (status, stdout, stderr) = run_with(&[]);
    assert_eq!((status, &*stderr), (Status::Success, ""));
    for expected in [
        "2013-01-01 to 2013-01-31",
        "27,004 rows, 521 cancelled, 155 without a tail number, 0 malformed",
        "delays 26,483 0 521",
        "notices 27,004 27 0",
        "the flight was cancelled",
        "Latency at 2,000 records/s (a replay of the first 2,000 rows, in memory)",
        "HA Hawaiian Airlines 54.4",
        "1 JFK → LAX",
        "ok order: 26,849 rows of 3,148 keys in order, 0 out of order, 155 without a key",
        "ok audit: 27,004 rows received, 0 missing, 0 duplicated",
    ] {
        assert_contains(&stdout, expected);
    }
}

#[test]
fn failures_are_retried_or_dead_lettered() {
    let file = temp_file(HEADER.to_owned() + &ROW.repeat(20));
    for (options, expected) in [
        (
            ["--attempts=2", "--fail-every=9"],
            "2 retried, 0 dead-lettered; all checks passed",
        ),
        (
            ["--attempts=1", "--fail-every=9"],
            "0 retried, 2 dead-lettered; all checks passed",
        ),
        (
            ["--attempts=1", "--fail-every=0"],
            "0 retried, 0 dead-lettered; all checks passed",
        ),
    ] {
        let (status, stdout, _) = run_with(&["-q", "-c1", options[0], options[1], path(&file)]);
        assert_eq!((status, stdout.lines().count()), (Status::Success, 1));
        assert_contains(&stdout, expected);
    }
}

/// Returns an input with several keys, cancelled flights and rows without a key.
fn varied_rows(count: usize) -> String {
    let row = |n: usize| {
        let time = if n.is_multiple_of(11) { "NA" } else { "517" };
        let key = if n.is_multiple_of(7) {
            "NA".to_owned()
        } else {
            format!("N{}", n % 13)
        };
        format!("{time},{n},C{},{key},EWR,A{}\n", n % 3, n % 5)
    };
    HEADER.to_owned() + &(0..count).map(row).collect::<String>()
}

fn varied_departures(count: usize) -> Vec<Departure> {
    let input = varied_rows(count);
    let mut reader = FlightReader::new(input.as_bytes(), "tailnum").unwrap();
    std::iter::from_fn(|| reader.next_departure(drop).unwrap()).collect()
}

#[test]
fn replay_keeps_its_schedule_under_backpressure() {
    let args = Args::parse_from(["pipeline", "--partitions=1", "--capacity=1"]);
    let mut schedule = Vec::new();
    replay::run(&args, varied_departures(20), |due| schedule.push(due)).unwrap();

    let intervals: Vec<_> = schedule.windows(2).map(|due| due[1] - due[0]).collect();
    assert_eq!(intervals, [Duration::from_micros(500); 19]);
}

#[test]
fn replay_measures_each_row_once_and_stores_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let option = format!("--data-dir={}", directory.path().display());
    let args = Args::parse_from(["pipeline", "--fail-every=3", &option]);
    let replayed = replay::run(&args, varied_departures(20), |_| {}).unwrap();

    let samples = replayed.groups.iter().map(|group| group.latency.len());
    assert_eq!(samples.collect::<Vec<_>>(), [20; 5]);
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}

#[test]
fn latency_includes_the_delay_of_a_late_publisher() {
    let delay = Duration::from_secs(1);
    let mut departure = varied_departures(1).remove(0);
    departure.due = Some(Instant::now() - delay);

    let worker = Worker::shared(Routes::default());
    let mut worker = worker.lock().unwrap();
    worker.handle(&departure, 1).unwrap();

    assert!(Duration::from_nanos(worker.latency.max()) >= delay);
}

/// Returns the parts of a successful run's report that do not depend on timing.
#[track_caller]
fn totals((status, report, stderr): &(Status, String, String)) -> Vec<&str> {
    assert_eq!((*status, &**stderr), (Status::Success, ""));
    let is_total = |section: &&str| {
        ["Mean", "Busiest", "Checks"]
            .iter()
            .any(|title| section.starts_with(title))
    };
    let sections: Vec<_> = report.split("\n\n").filter(is_total).collect();
    assert_eq!(sections.len(), 3, "{report}");
    sections
}

#[test]
#[cfg_attr(not(feature = "durable"), ignore = "this needs `--features durable`")]
fn interrupted_run_continues_with_the_same_totals() {
    let (input, directory) = (varied_rows(100), tempfile::tempdir().unwrap());
    let (file, option) = (
        temp_file(&input),
        format!("--data-dir={}", directory.path().display()),
    );

    // Store prefixes of the partitions that are not a prefix of the input, as a crash can.
    let (broker, topic) = pipeline::open(&Args::parse_from(["pipeline", &option])).unwrap();
    let mut reader = FlightReader::new(input.as_bytes(), "tailnum").unwrap();
    let mut stored = 0;
    while let Some(departure) = reader.next_departure(drop).unwrap() {
        if departure.row <= [60, 0, 25, 90][topic.partition_for(&departure).unwrap() as usize] {
            topic.publish(departure).unwrap();
            stored += 1;
        }
    }
    broker.close().unwrap();

    let in_memory = run_with(&[path(&file)]);
    for recovered in [stored, 100] {
        let resumed = run_with(&[&option, "--capacity=16", path(&file)]);
        assert_eq!(totals(&resumed), totals(&in_memory));
        assert_contains(&resumed.1, &format!(", {recovered} rows from earlier runs"));
        assert_contains(&resumed.1, "a replay of the first 100 rows");
    }
}

#[test]
#[cfg_attr(not(feature = "durable"), ignore = "this needs `--features durable`")]
fn data_directory_rejects_other_input_and_options() {
    let (input, directory) = (varied_rows(20), tempfile::tempdir().unwrap());
    let (file, option) = (
        temp_file(&input),
        format!("--data-dir={}", directory.path().display()),
    );
    let first = run_with(&[&option, path(&file)]);

    let (changed, shorter) = (
        temp_file(input.replace(",9,", ",8,")),
        temp_file(varied_rows(19)),
    );
    for (other_option, file, expected) in [
        (
            "--quiet",
            &changed,
            "another input or with another --key: line 11 differs",
        ),
        (
            "--quiet",
            &shorter,
            "another input or with another --key: the input is shorter",
        ),
        ("--key=dest", &file, "another input or with another --key"),
        (
            "--partitions=3",
            &file,
            "the number of partitions has changed",
        ),
    ] {
        let (status, stdout, stderr) = run_with(&[&option, other_option, path(file)]);
        assert_eq!((status, &*stdout), (Status::Error, ""));
        assert_contains(&stderr, expected);
    }
    assert_eq!(totals(&run_with(&[&option, path(&file)])), totals(&first));
}

#[test]
fn malformed_rows_are_reported_with_line_numbers() {
    let file = temp_file(format!("{HEADER}a,b\n{ROW}\"\n{ROW}"));
    let (status, stdout, stderr) = run_with(&[path(&file)]);
    assert_eq!(status, Status::MalformedRows);
    assert_contains(
        &stdout,
        "2 rows, 0 cancelled, 0 without a tail number, 2 malformed",
    );
    assert_eq!(
        stderr,
        "pipeline: skipped line 2: expected 6 fields, found 2\n\
         pipeline: skipped line 4: the line has an unmatched quote\n"
    );
}

#[test]
fn report_ends_with_the_skipped_rows() {
    let file = temp_file(format!("{HEADER}{ROW}Total,2,,,,\n"));

    let (status, line, _) = run_with(&["--quiet", path(&file)]);
    assert_eq!(status, Status::MalformedRows);
    assert!(
        line.ends_with("; INCOMPLETE: skipped 1 malformed row\n"),
        "{line}"
    );

    let (_, report, _) = run_with(&[path(&file)]);
    assert!(
        report.ends_with("\nINCOMPLETE: skipped 1 malformed row\n"),
        "{report}"
    );
}

#[test]
fn archive_with_one_csv_file_is_read() {
    let file = temp_file(archive(&["README", "__MACOSX/._a.csv", "a.CSV"]));
    let (status, stdout, _) = run_with(&[path(&file)]);
    assert_eq!(status, Status::Success);
    assert_contains(&stdout, "read 1 row,");
    assert_contains(&stdout, "a replay of the first 1 row,");
}

#[test]
fn input_without_a_valid_row_is_unusable() {
    let file = temp_file(format!("{HEADER}a,b\n"));
    let (status, stdout, stderr) = run_with(&[path(&file)]);
    assert_eq!((status, &*stdout), (Status::Error, ""));
    assert_contains(&stderr, "every row is malformed");
}

#[test]
fn unusable_input_fails_with_one_message() {
    let mut corrupt = archive(&["a.csv"]);
    let position = corrupt
        .windows(6)
        .position(|bytes| bytes == b"N14228")
        .unwrap();
    corrupt[position] = b'X';
    for (content, expected) in [
        (Vec::new(), "the file is empty"),
        (HEADER.into(), "the file has no rows"),
        (
            b"a,b\n1,2\n".to_vec(),
            "the header has no column `dep_time`",
        ),
        (
            b"\xff\xfe\n".to_vec(),
            "invalid header: field 1 is not UTF-8",
        ),
        (b"\x1f\x8b\x08".to_vec(), "gzip is not supported"),
        (b"PK\x03\x04".to_vec(), "archive"),
        (archive(&["a.txt"]), "the archive contains no CSV file"),
        (
            archive(&["a.csv", "b.csv"]),
            "the archive contains more than one CSV file",
        ),
        (corrupt, "checksum"),
    ] {
        let file = temp_file(content);
        let (status, stdout, stderr) = run_with(&[path(&file)]);
        assert_eq!(
            (status, &*stdout, stderr.lines().count()),
            (Status::Error, "", 1),
            "{stderr}"
        );
        assert_contains(&stderr, &format!("pipeline: cannot read {}: ", path(&file)));
        assert_contains(&stderr, expected);
    }
}

#[test]
fn invalid_option_fails() {
    let (status, _, stderr) = run_with(&["--partitions=0"]);
    assert_eq!(status, Status::Error);
    assert_contains(&stderr, "--partitions");
}

#[test]
fn slow_audit_does_not_consume_the_file_argument() {
    let args = Args::parse_from(["pipeline", "--slow-audit", "a.csv"]);
    assert_eq!(
        (args.slow_audit, args.file),
        (Some(200), Some("a.csv".into()))
    );
}

#[test]
#[cfg(target_os = "linux")]
fn full_device_fails_with_one_message() {
    let file = temp_file(format!("{HEADER}{ROW}"));
    for (arg, output) in [(path(&file), "report"), ("--help", "help text")] {
        // With a buffer, the error occurs only when the output is flushed.
        let device = std::fs::File::options()
            .write(true)
            .open("/dev/full")
            .unwrap();
        let (status, stderr) = run_with_stdout(&[arg], &mut io::BufWriter::new(device));
        assert_eq!((status, stderr.lines().count()), (Status::Error, 1));
        assert_contains(
            &stderr,
            &format!("pipeline: cannot write the {output}: No space left"),
        );
    }
}

#[test]
fn closed_pipe_fails_with_one_message() {
    struct ClosedPipe;

    impl Write for ClosedPipe {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let file = temp_file(format!("{HEADER}{ROW}"));
    let (status, stderr) = run_with_stdout(&[path(&file)], &mut ClosedPipe);
    assert_eq!(status, Status::Error);
    assert_eq!(stderr, "pipeline: cannot write the report: broken pipe\n");
}

#[test]
fn terminal_escape_sequences_are_escaped() {
    let key = "\x1b[2J \u{9b}31m \u{202e}A\rB";
    let file = temp_file(format!(
        "Title\n{key},{HEADER}k,{ROW}k,517,\x1b]0;title\x07,UA,N1,EWR,IAH\n"
    ));
    let (_, report, diagnostic) = run_with(&["--key", key, path(&file)]);
    assert_contains(&report, r"\u{1b}[2J \u{9b}31m \u{202e}A\rB");
    assert_contains(&diagnostic, r"found `\u{1b}]0;title\u{7}`");

    let (status, _, open_error) = run_with(&["missing\x1b[2J\n.csv"]);
    assert_eq!(status, Status::Error);
    assert_contains(&open_error, r"cannot read missing\u{1b}[2J\n.csv");

    for output in [report, diagnostic, open_error] {
        assert!(
            !output.contains(|c: char| c.is_control() && c != '\n'),
            "{output:?}"
        );
    }
}
