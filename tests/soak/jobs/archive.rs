//! Accounts for the records of the group that retention overtakes.

use super::job::{Job, PARTITIONS};
use super::service::Service;
use crate::workload::WATCHDOG;

#[derive(Debug, Default)]
pub(super) struct Archive {
    /// For each partition, the offset that follows the last record that was received.
    next: [u64; PARTITIONS as usize],
    pub(super) acked: u64,
    pub(super) skipped: u64,
}

impl Archive {
    /// Reads to the end of the log. Each record must arrive once, or be removed and reported.
    pub(super) fn catch_up(&mut self, service: &Service) {
        let ends = service.ends();
        let mut consumer = service.archive.consumer("reader").unwrap();

        while self.next[..] != ends {
            let batch = consumer.recv_timeout(100, WATCHDOG).unwrap();

            for record in &batch {
                let position = record.position();
                let partition = position.partition as usize;
                assert_eq!(*record.value(), Job::at(position), "{position}");
                assert_eq!(position.offset, self.next[partition] + record.gap());

                if record.gap() > 0 {
                    let start = service.topic.stats().partitions[partition].start;
                    assert!(position.offset <= start, "the log has {start}..{position}");
                }

                self.next[partition] = position.offset + 1;
                self.skipped += record.gap();
                self.acked += 1;
            }
            batch.ack().unwrap();
        }

        service.topic.flush().unwrap();
    }
}
