//! Parsers for the values that Compose files and command-line flags share.
//!
//! Durations, sizes and CPU counts are in [`peer_model::units`].

mod command;
mod ports;
mod process;
mod security;

pub use command::CommandLine;
pub use peer_model::words::{ShellWords, UnclosedQuote, split_fields};
pub use ports::{
    Port, PortError, Ports, options_label_of, port_label, remove_options, store_restrictions,
};
pub use process::{EmptyCapability, UlimitError, parse_capability, parse_ulimit};
pub(crate) use security::apply_security_option_from;
pub use security::{SecurityOptionError, apply_security_option};
