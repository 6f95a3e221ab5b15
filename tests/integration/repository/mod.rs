//! Checks of the source and the documentation, which run no broker.

mod layering;
mod links;
mod requirements;
