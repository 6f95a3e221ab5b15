//! The attempts that move with a partition from one process to another.

/// The attempts that a partition's oldest unsettled record has used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UsedAttempts {
    pub(crate) failed: u32,
    /// Whether the lease of its last attempt has expired, so that it only needs its dead letter.
    /// `failed` alone does not show that, because a record can reach the limit without being
    /// exhausted if it fails together with others.
    pub(crate) exhausted: bool,
}

/// The attempts that the record at `offset` has used in another process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inherited {
    pub(super) offset: u64,
    pub(super) attempts: UsedAttempts,
}
