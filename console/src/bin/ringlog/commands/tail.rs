//! `tail`.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;
use std::thread;
use std::time::Duration;

use ringlog::Error;
use ringlog::admin::{Admin, RecordPage, RecordView, TopicDescription};
use ringlog_console::protocol::{GetRecords, SearchRecords};
use serde_json::json;

use super::pages::{self, PAYLOAD_PAGE};
use crate::error::{CommandError, Result, Status};
use crate::output::Output;
use crate::target::Target;
use crate::text::{self, count};

const DEFAULT_LIMIT: u64 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The topic's name
    topic: String,

    /// Read only this partition. Otherwise, the last records of all are merged by their timestamps
    #[arg(short, long)]
    partition: Option<u32>,

    /// Print only the records with exactly this key (running program)
    #[arg(long)]
    key: Option<String>,

    /// The most records to print [default: 10, or all with --from]
    #[arg(short = 'n', long)]
    limit: Option<u64>,

    /// Start at this offset, or at `earliest`, and print one partition after another
    #[arg(long, value_name = "OFFSET", value_parser = parse_start)]
    from: Option<Start>,

    /// Keep printing new records (running program)
    #[arg(short, long)]
    pub(crate) follow: bool,
}

#[derive(Clone, Copy)]
enum Start {
    Earliest,
    Offset(u64),
}

fn parse_start(text: &str) -> std::result::Result<Start, &'static str> {
    match text.parse() {
        Ok(offset) => Ok(Start::Offset(offset)),
        Err(_) if text == "earliest" => Ok(Start::Earliest),
        Err(_) => Err("expected an offset, or `earliest`"),
    }
}

/// A partition that is being read.
struct Cursor {
    partition: u32,
    /// The offsets that it is known to have, and that have not been read.
    unread: Range<u64>,
    /// Before this offset, the partition has only some records that wait for a retry.
    log_start: u64,
}

struct Tail<'a> {
    topic: &'a str,
    key: Option<&'a str>,
    target: &'a Target,
    out: &'a Output,
}

pub(crate) fn run(args: &Args, target: &Target, out: &Output) -> Result<Status> {
    if args.follow && args.from.is_some() && args.limit.is_some() {
        let message = "--limit cannot be used with both --from and --follow";
        return Err(CommandError::usage(message));
    }

    let topic = &args.topic;
    let tail = Tail {
        topic,
        key: args.key.as_deref(),
        target,
        out,
    };
    let mut cursors = tail.select(args.partition)?;
    tail.include_waiting(&mut cursors)?;

    if cursors.iter().all(|it| it.unread.is_empty()) && !out.is_json() {
        out.note("There are no retained records.");
    }
    note_dropped_records(&pages::topic(target, topic)?, out);

    match args.from {
        None => tail.print_last(&mut cursors, args.limit.unwrap_or(DEFAULT_LIMIT))?,
        Some(start) => {
            if let Start::Offset(offset) = start {
                move_to(&mut cursors, offset)?;
            }
            tail.print_unread(&mut cursors, args.limit.unwrap_or(u64::MAX))?;
        }
    }

    while args.follow && !out.is_closed() {
        thread::sleep(POLL_INTERVAL);

        tail.refresh(&mut cursors, args.partition)?;
        tail.print_unread(&mut cursors, u64::MAX)?;
    }
    Ok(Status::Success)
}

fn note_dropped_records(topic: &TopicDescription, out: &Output) {
    if let Some(reason) = &topic.replay_refusal {
        out.note(&format!(
            "This shows only unfinished records, because {reason}."
        ));
    } else if topic.retains_only_unacked {
        out.note("The topic has `Unacked` retention, so it drops what every group has finished.");
    }
}

fn move_to(cursors: &mut [Cursor], offset: u64) -> Result<()> {
    let [Cursor { unread, .. }] = cursors else {
        return Err(CommandError::usage(
            "--from with an offset needs --partition",
        ));
    };

    if offset > unread.end {
        let valid = unread.start..=unread.end;
        return Err(Error::OffsetOutOfRange { offset, valid }.into());
    }

    // An offset before the start of the log shows as a gap.
    unread.start = offset;
    Ok(())
}

impl Tail<'_> {
    /// Returns cursors for the retained records of one partition, or of all.
    fn select(&self, only: Option<u32>) -> Result<Vec<Cursor>> {
        let partitions = pages::topic(self.target, self.topic)?.partitions;

        let cursors: Vec<_> = (0..)
            .zip(partitions)
            .filter(|&(partition, _)| only.is_none_or(|only| only == partition))
            .map(|(partition, unread)| Cursor {
                partition,
                log_start: unread.start,
                unread,
            })
            .collect();

        match only {
            Some(index) if cursors.is_empty() => Err(Error::PartitionNotFound(index).into()),
            _ => Ok(cursors),
        }
    }

    /// Extends the cursors back to the first record that has left the log and waits for a retry.
    fn include_waiting(&self, cursors: &mut [Cursor]) -> Result<()> {
        for cursor in cursors.iter_mut().filter(|it| it.log_start > 0) {
            let page = self.read_page(cursor.partition, 0, 1)?;

            if let Some(first) = page.records.first() {
                cursor.unread.start = cursor.log_start.min(first.position.offset);
            }
        }
        Ok(())
    }

    /// Extends the cursors to the records that have been published since they were made.
    fn refresh(&self, cursors: &mut Vec<Cursor>, only: Option<u32>) -> Result<()> {
        let current = self.select(only)?;

        let mut pairs = cursors.iter().zip(&current);
        let has_shrunk = pairs.any(|(old, new)| new.unread.end < old.unread.start);
        if has_shrunk || current.len() != cursors.len() {
            self.out
                .note("The topic has been replaced. Continuing at its oldest records.");
            *cursors = current;
            return Ok(());
        }

        for (old, new) in cursors.iter_mut().zip(current) {
            old.unread.end = new.unread.end;
        }
        Ok(())
    }

    fn print_last(&self, cursors: &mut [Cursor], limit: u64) -> Result<()> {
        let mut last = Vec::new();

        for cursor in cursors {
            let end = cursor.unread.end;

            for record in self.read_last(cursor, limit)? {
                let distance = end.saturating_sub(record.position.offset);
                last.push((distance, record));
            }

            // Without timestamps, this takes the same number from the end of each partition.
            last.sort_by_key(|(distance, record)| (record.timestamp, Reverse(*distance)));
            let excess = (last.len() as u64).saturating_sub(limit);
            last.drain(..excess as usize);
        }

        for (_, record) in &last {
            self.print(record);
        }
        if last.is_empty() && self.key.is_some() {
            self.out.note("No retained record has this key.");
        }
        Ok(())
    }

    /// Returns the last `limit` unread records, and leaves the cursor after them.
    fn read_last(&self, cursor: &mut Cursor, limit: u64) -> Result<VecDeque<RecordView>> {
        let before_log = cursor.unread.start..cursor.log_start;
        let mut in_log = self.read_last_in_log(cursor, limit)?;

        let wanted = limit.saturating_sub(in_log.len() as u64);
        let mut last = self.read_last_waiting(cursor.partition, before_log, wanted)?;
        last.append(&mut in_log);
        Ok(last)
    }

    /// Returns the last `limit` records among `offsets`, which have left the log.
    fn read_last_waiting(
        &self,
        partition: u32,
        mut offsets: Range<u64>,
        limit: u64,
    ) -> Result<VecDeque<RecordView>> {
        let mut last = VecDeque::new();

        while limit > 0 && !offsets.is_empty() {
            let page = self.read_page(partition, offsets.start, PAYLOAD_PAGE)?;

            let records = page.records.into_iter();
            last.extend(records.filter(|record| offsets.contains(&record.position.offset)));
            last.drain(..(last.len() as u64).saturating_sub(limit) as usize);

            // A topic that has been replaced can end before these offsets.
            if page.next <= offsets.start {
                break;
            }
            offsets.start = page.next;
        }
        Ok(last)
    }

    /// Returns the last `limit` records that the log retains, and leaves the cursor after them.
    fn read_last_in_log(&self, cursor: &mut Cursor, limit: u64) -> Result<VecDeque<RecordView>> {
        let start = cursor.log_start;
        let end = cursor.unread.end;

        if self.key.is_none() {
            let mut last = VecDeque::new();
            cursor.unread.start = start.max(end.saturating_sub(limit));

            self.read(cursor, limit, |record| last.push_back(record))?;
            return Ok(last);
        }

        // A search only goes forward, so this takes one step after another back from the end.
        let mut last = VecDeque::new();
        let mut step_end = end;
        cursor.unread.start = end;

        while step_end > start && (last.len() as u64) < limit {
            let step_start = start.max(step_end.saturating_sub(Admin::MAX_SEARCHED as u64));
            let mut step = Cursor {
                unread: step_start..step_end,
                ..*cursor
            };

            let wanted = limit - last.len() as u64;
            let mut found = VecDeque::new();
            self.read(&mut step, u64::MAX, |record| {
                found.push_back(record);
                if found.len() as u64 > wanted {
                    found.pop_front();
                }
            })?;

            // The newest records may still be being published, and `--follow` must not miss them.
            if step_end == end {
                cursor.unread.start = step.unread.start;
            }

            found.append(&mut last);
            last = found;
            step_end = step_start;
        }
        Ok(last)
    }

    fn print_unread(&self, cursors: &mut [Cursor], limit: u64) -> Result<()> {
        let mut left = limit;
        for cursor in cursors.iter_mut() {
            left -= self.read(cursor, left, |record| self.print(&record))?;
        }

        if left == 0 && cursors.iter().any(|cursor| !cursor.unread.is_empty()) {
            let note = format!("The output is limited to {limit}. Omit --limit for the rest.");
            self.out.note(&note);
        }
        Ok(())
    }

    /// Passes up to `limit` unread records to `accept`, and returns their number.
    fn read(
        &self,
        cursor: &mut Cursor,
        limit: u64,
        mut accept: impl FnMut(RecordView),
    ) -> Result<u64> {
        let Cursor {
            partition, unread, ..
        } = cursor;
        let mut left = limit;

        while left > 0 && !unread.is_empty() && !self.out.is_closed() {
            let from = unread.start;
            let wanted = left.min(unread.end - from).min(PAYLOAD_PAGE as u64);
            let page = self.read_page(*partition, from, wanted as usize)?;

            // A search leaves out other keys, so only the offsets before the log's start are a gap.
            let gap_end = self.key.map_or(u64::MAX, |_| page.retained.start);

            // A search can also go beyond the unread records.
            let end = self.key.map_or(u64::MAX, |_| unread.end);

            for record in page.records {
                let offset = record.position.offset;
                if offset >= end {
                    break;
                }
                self.print_gap(*partition, unread.start..offset.min(gap_end));

                unread.start = offset.saturating_add(1);
                left = left.saturating_sub(1);
                accept(record);
            }

            let next = page.next.min(end);
            self.print_gap(*partition, unread.start..next.min(gap_end));
            unread.start = unread.start.max(next);

            // The next record is still being published.
            if unread.start <= from {
                break;
            }
        }
        Ok(limit - left)
    }

    fn read_page(&self, partition: u32, from: u64, limit: usize) -> Result<RecordPage> {
        let topic = self.topic.into();

        match self.key {
            Some(key) => self.target.call(&SearchRecords {
                topic,
                partition,
                key: key.into(),
                from,
                limit,
            }),
            None => self.target.call(&GetRecords {
                topic,
                partition,
                from: Some(from),
                limit,
            }),
        }
    }

    fn print(&self, record: &RecordView) {
        if self.out.is_json() {
            return self.out.json(record);
        }

        let position = record.position.to_string();
        let key = record.key.as_ref().map(|key| format!("key={key}  "));
        let payload = text::payload(&record.payload);
        let line = format!("{position:8}  {}{payload}", key.unwrap_or_default());

        self.out.line(&match record.timestamp {
            Some(time) => format!("{}  {line}", text::precise_time(time)),
            None => line,
        });
    }

    fn print_gap(&self, partition: u32, offsets: Range<u64>) {
        if offsets.is_empty() {
            return;
        }

        let Range { start, end } = offsets;
        let gap = json!({ "gap": { "partition": partition, "start": start, "end": end } });
        let sentence = format!(
            "(gap: the topic no longer has {} from {partition}@{start} on)",
            count(end - start, "record")
        );
        self.out.result(&gap, &sentence);
    }
}
