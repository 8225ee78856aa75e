//! The tests of the simulations.

mod clusters;
mod crash_points;
mod failed_calls;
