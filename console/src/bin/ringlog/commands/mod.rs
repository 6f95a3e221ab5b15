//! The commands.

pub(crate) mod control;
pub(crate) mod dead_letters;
pub(crate) mod diagnose;
pub(crate) mod overview;
pub(crate) mod retries;
pub(crate) mod seek;
pub(crate) mod storage;
pub(crate) mod tail;

mod group_name;
mod pages;

pub(crate) use group_name::GroupName;
