//! Reading the records of a durable topic for an operator.

use std::ops::Range;
use std::sync::Arc;

use super::chunks::Chunks;
use super::format::TopicRow;
use super::store::Store;
use crate::backend::AnyCodec;
use crate::backend::encoded::EncodedRecords;
use crate::backend::inspection::Inspect;
use crate::backend::operation::{Operation, ready};
use crate::executor::mode::Waits;
use crate::sync::unwind::ContainedArc;

pub(super) struct Inspector {
    store: Arc<dyn Store>,
    row: TopicRow,
    codec: ContainedArc<dyn AnyCodec>,
}

impl Inspector {
    pub(super) fn new(
        store: Arc<dyn Store>,
        row: TopicRow,
        codec: ContainedArc<dyn AnyCodec>,
    ) -> Self {
        Self { store, row, codec }
    }
}

/// The admin API blocks, so this reads on the caller's thread.
impl Inspect for Inspector {
    fn codec(&self) -> &dyn AnyCodec {
        &*self.codec
    }

    fn read<'a>(
        &'a self,
        partition: u32,
        offsets: Range<u64>,
        _: Waits<'a>,
    ) -> Operation<'a, EncodedRecords> {
        let chunks = Chunks::new(self.store.clone(), &self.row, partition);

        ready(chunks.read_encoded(offsets).map_err(Into::into))
    }
}
