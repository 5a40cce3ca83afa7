//! The searches and measurements that take minutes.

mod linearity;
mod model;
