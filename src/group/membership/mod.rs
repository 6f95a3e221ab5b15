//! The members of a group, and the assignment of partitions to them.
//!
//! A [`Member`] is a consumer or a subscription. It acquires records through one [`Worker`], or
//! through one for each partition. In shared and key order every member reads every partition, or
//! its fixed ones. In partition order each partition has one owner.
//!
//! A [`rebalance`] is cooperative. It only changes which member may acquire from a partition; the
//! window then holds the new member back until the old one has settled what it has. Partitions that
//! do not move are not interrupted.
//!
//! A worker that lets a lease expire or misses its [poll deadline](poll_deadline) is *stalled*.
//! Other members take its partitions until it asks for records again. [`poll_checks`] finds the
//! workers that have missed their deadlines.
//!
//! A remote group must also know whether any of its workers in this process still asks for records,
//! in every order and even if there is only one. It [probes](Membership::probe) them for that.
//!
//! The lock order is membership, then window. Workers are woken after both are unlocked. Nothing
//! here refers to a log, so the timer can use [`Membership`] without ever dropping a payload.

mod coordinator;
mod member;
mod plan;
mod poll_checks;
mod poll_deadline;
mod polls;
mod rebalance;
mod state;
mod worker;

pub(crate) use coordinator::{Division, IfHalted, Membership, WorkerEnd};
pub(crate) use member::{Member, MemberKind};
pub(crate) use polls::Polls;
pub(crate) use state::ClosePhase;
pub(crate) use worker::Worker;
