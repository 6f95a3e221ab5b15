//! Declaring topics and groups, with their settings, presets and clocks.

mod backends;
mod limits;
mod mailbox;
mod paused_time;
mod presets;
mod redeclaration;
mod registry;
mod settings;
