//! A payload that checks that it is dropped exactly once, and neither read afterwards nor replaced
//! while it is borrowed.

use std::cell::RefCell;
use std::mem;

use loom::cell::UnsafeCell;
use ringlog::codec::{Codec, CodecError};
use ringlog::preemption_point;

/// The index of a record's publish in the history.
pub(crate) type RecordId = usize;

/// The id of every payload from a factory.
pub(crate) const BLANK: RecordId = usize::MAX;

thread_local! {
    /// Whether each payload and each clone is alive, by its serial number.
    static IS_ALIVE: RefCell<Vec<bool>> = RefCell::default();
    /// The serial numbers of the clones.
    static CLONES: RefCell<Vec<usize>> = RefCell::default();
}

#[derive(Debug)]
pub(crate) struct Payload {
    id: RecordId,
    serial: usize,
    /// Loom checks the accesses to this for data races.
    memory: UnsafeCell<()>,
}

// SAFETY: The cell contains no data.
unsafe impl Sync for Payload {}

impl Payload {
    pub(crate) fn new(id: RecordId) -> Self {
        let serial = IS_ALIVE.with_borrow_mut(|is_alive| {
            is_alive.push(true);
            is_alive.len() - 1
        });

        Self {
            id,
            serial,
            memory: UnsafeCell::default(),
        }
    }

    /// Returns the id. No other actor can run during this call.
    pub(crate) fn id(&self) -> RecordId {
        self.memory.with(|_| ());

        // SAFETY: The reference is valid. The read is volatile in case the library has broken that.
        let (id, serial) = unsafe {
            let id = (&raw const self.id).read_volatile();
            (id, (&raw const self.serial).read_volatile())
        };

        let is_alive = IS_ALIVE.with_borrow(|is_alive| is_alive.get(serial) == Some(&true));
        require!(is_alive, "a dropped payload was read", id);
        id
    }

    /// Returns the id, and lets other actors run while the payload is borrowed.
    pub(crate) fn id_slowly(&self) -> RecordId {
        let id = self.id();
        preemption_point();

        require!(self.id() == id, "a borrowed payload has changed", id);
        id
    }
}

impl Clone for Payload {
    fn clone(&self) -> Self {
        let clone = Self::new(self.id_slowly());
        CLONES.with_borrow_mut(|clones| clones.push(clone.serial));

        clone
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        self.memory.with_mut(|_| ());

        let was_alive = IS_ALIVE.with_borrow_mut(|is_alive| mem::take(&mut is_alive[self.serial]));
        require!(was_alive, "a payload was dropped twice", self.id);
    }
}

/// Returns the number of payloads that are alive and are not clones.
pub(crate) fn live_originals() -> usize {
    let is_clone = |serial| CLONES.with_borrow(|clones| clones.contains(&serial));

    IS_ALIVE.with_borrow(|is_alive| {
        let serials = 0..is_alive.len();
        serials
            .filter(|&serial| is_alive[serial] && !is_clone(serial))
            .count()
    })
}

/// Checks that no payload is alive, and starts the serial numbers again.
pub(crate) fn require_all_dropped() {
    let is_alive = IS_ALIVE.take();
    CLONES.take();

    require!(!is_alive.contains(&true), "a payload was leaked", is_alive);
}

pub(crate) struct PayloadCodec;

impl Codec<Payload> for PayloadCodec {
    fn name(&self) -> &str {
        "id"
    }

    fn encode(&self, payload: &Payload, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        buffer.extend(payload.id_slowly().to_le_bytes());
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Payload, CodecError> {
        Ok(Payload::new(RecordId::from_le_bytes(bytes.try_into()?)))
    }
}
