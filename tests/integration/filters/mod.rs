//! Groups that receive only some of the records.

mod backlogs;
mod capacity;
mod failures;
mod selection;
