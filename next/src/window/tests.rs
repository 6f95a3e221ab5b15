//! Property tests of the window.
