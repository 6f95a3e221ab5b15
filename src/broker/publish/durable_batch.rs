//! Publishing a batch to a durable topic, from a thread or a task.
//!
//! A batch takes the steps of [`durable`](super::durable) in parts. It encodes the values of a part
//! into one buffer, appends them in as few pushes as their partitions allow, and waits for the disk
//! after the last part.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use super::durable::Appended;
use super::publisher::Publisher;
use crate::config::router::Router;
use crate::error::PublishErrorKind;
use crate::executor::mode::Mode;
use crate::log::{EncodedPart, PushedBytes};
use crate::ring::{ValueBatch, Values};

/// The next values of a batch, of which one push is to append up to `max` to `partition`.
pub(super) struct Push<'a, 'b, T> {
    pub(super) partition: u32,
    pub(super) values: Counted<'a, 'b, T>,
    pub(super) max: u64,
    /// Must be called with the first offset [directly after](crate::log::AfterPush) the push.
    pub(super) hand_over: &'a dyn Fn(u64),
}

/// Values that count how many of them have been pushed.
pub(super) struct Counted<'a, 'b, T> {
    values: &'a mut ValueBatch<'b, T>,
    count: &'a Cell<usize>,
}

impl<T> Values<T> for Counted<'_, '_, T> {
    fn first(&mut self) -> &T {
        self.values.first()
    }

    fn store(&mut self, count: u64, store: impl FnMut(u64, T) -> Option<T>) {
        self.count.update(|earlier| earlier + count as usize);
        self.values.store(count, store);
    }
}

impl Publisher {
    /// Publishes the values. `poll_push` makes one push, waits for capacity in the way that `mode`
    /// says, and returns the first offset.
    pub(super) async fn publish_durable_batch<T: 'static>(
        &self,
        mode: Mode,
        router: &Router<T>,
        mut values: ValueBatch<'_, T>,
        mut poll_push: impl FnMut(&Waker, Push<'_, '_, T>) -> Poll<Result<u64, PublishErrorKind>>,
    ) -> Result<(), PublishErrorKind> {
        let must_confirm = self.must_confirm(mode)?;
        let mut last_offsets = BTreeMap::new();

        let append_all = async {
            while values.peek().is_some() {
                let (part, encoded) = self.encode_part(values.unpublished());
                let mut next = 0;

                while next < part.len() {
                    let left = (part.len() - next) as u64;
                    let (partition, max) = router.route_batch(values.first(), left);

                    let push = poll_fn(|cx| {
                        let count = Cell::new(0);
                        let hand_over = |offset| {
                            let bytes =
                                PushedBytes::Several(part.clone(), next..next + count.get());
                            self.logs[partition as usize].hand_over(offset, bytes);
                        };
                        let push = Push {
                            partition,
                            values: Counted {
                                values: &mut values,
                                count: &count,
                            },
                            max,
                            hand_over: &hand_over,
                        };

                        poll_push(cx.waker(), push).map_ok(|offset| (offset, count.get()))
                    });
                    let (offset, count) = push.await?;

                    next += count;
                    last_offsets.insert(partition, offset + count as u64 - 1);
                }
                encoded?;
            }
            Ok(())
        };
        let appended = append_all.await;

        if !must_confirm {
            return appended;
        }
        self.confirm_batch(mode, last_offsets, appended).await
    }

    /// Encodes as many of `values` as fit one buffer. The result is an error if the part ends before
    /// a value that cannot be encoded.
    fn encode_part<T: 'static>(
        &self,
        values: &[T],
    ) -> (Arc<EncodedPart>, Result<(), PublishErrorKind>) {
        let mut part = EncodedPart::default();
        let mut bytes = Vec::new();

        for value in values {
            if let Err(error) = self.state.backend.encode_value(value, &mut bytes) {
                return (Arc::new(part), Err(self.unstorable(error)));
            }

            part.push(&bytes, values.len());
            if part.is_full() {
                break;
            }
        }
        (Arc::new(part), Ok(()))
    }

    /// Waits for a batch whose appends have had the result `appended`, and returns the result of its
    /// call. `last_offsets` has the offset of its last record in each of its partitions.
    ///
    /// A caller takes the values that have left its vector as stored, so this also waits after a
    /// failure. A caller that repeats a batch takes a success to cover what the earlier attempts have
    /// appended, so this also waits for the other partitions, and for an empty batch.
    pub(super) async fn confirm_batch(
        &self,
        mode: Mode,
        mut last_offsets: BTreeMap<u32, u64>,
        appended: Result<(), PublishErrorKind>,
    ) -> Result<(), PublishErrorKind> {
        let waits = self.state.context.waits(mode);

        if last_offsets.is_empty() {
            appended?;
            return self.confirm(Appended::Everything, waits).await;
        }

        for (partition, log) in (0..).zip(self.logs.iter()) {
            if let Some(offset) = log.last_unstored_offset() {
                last_offsets.entry(partition).or_insert(offset);
            }
        }
        self.confirm(Appended::Batch(last_offsets), waits).await?;
        appended
    }
}
