//! Accounts for the records of the group that reads its backlog from the disk.

use super::job::{Job, PARTITIONS};
use super::service::Service;
use crate::workload::WATCHDOG;

#[derive(Debug, Default)]
pub(super) struct Archive {
    /// For each partition, the offset that follows the last record that was received.
    next: [u64; PARTITIONS as usize],
}

impl Archive {
    pub(super) fn acked(&self) -> u64 {
        self.next.iter().sum()
    }

    /// Reads to the end of the log. Each record must arrive once, because retention waits for it.
    pub(super) fn catch_up(&mut self, service: &Service) {
        let ends = service.ends();
        let mut consumer = service.archive.consumer("reader").unwrap();

        while self.next[..] != ends {
            let batch = consumer.recv_timeout(100, WATCHDOG).unwrap();

            for record in &batch {
                let position = record.position();
                let partition = position.partition as usize;
                assert_eq!(*record.value(), Job::at(position), "{position}");
                assert_eq!(position.offset, self.next[partition]);

                self.next[partition] += 1;
            }
            batch.ack().unwrap();
        }

        service.topic.flush().unwrap();
    }
}
