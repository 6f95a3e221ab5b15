//! Members whose batches depend on the time: `linger` and `tick`.

mod linger;
mod settings;
mod support;
mod threads;
mod ticks;
