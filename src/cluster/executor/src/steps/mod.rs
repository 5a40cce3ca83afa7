//! The work of each [`Step`](crate::state_machine::Step), with one module for each stage of an
//! attempt.
//!
//! | Module | Steps | Work |
//! |---|---|---|
//! | `adopt` | `AwaitListing` | Chooses the first step from the existing containers |
//! | `prepare` | `Pull`, `Create`, `Prepared` | Pulls the image and creates the container |
//! | `start` | `Start`, `Starting` | Starts the container, and waits for its health check |
//! | `probe` | `Probe` | Waits for the container's ports |
//! | `serve` | `Serve` | Watches the running container |
//! | `stop` | `Deregister`, `Drain`, `Stop` | Stops the container gracefully |
//! | `end` | `Ended` | Records the attempt's result, and cleans up |
//! | `next_attempt` | `Ended` | Restarts the task |

mod adopt;
mod end;
mod next_attempt;
mod prepare;
mod probe;
mod serve;
mod start;
mod stop;

pub(crate) use start::Startup;
