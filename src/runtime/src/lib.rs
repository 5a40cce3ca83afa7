//! Small building blocks shared by the I/O crates: the clock, an accept loop and connection limits.

pub mod accept_loop;
pub mod clock;
pub mod conn_limit;
