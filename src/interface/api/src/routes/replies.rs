//! The responses to a retry whose first attempt has succeeded. Each function is a
//! [`RetryReply`](crate::consistency::RetryReply).

use crate::handlers::{jobs, stacks};
use crate::response::{self, ApiResult};
use peer_core::io::WriteReceipt;

pub fn created(receipt: WriteReceipt, _segments: &[&str]) -> ApiResult {
    response::created(receipt)
}

pub fn updated(receipt: WriteReceipt, _segments: &[&str]) -> ApiResult {
    response::updated(receipt)
}

pub fn no_content(_receipt: WriteReceipt, _segments: &[&str]) -> ApiResult {
    Ok(response::no_content())
}

pub fn network_created(receipt: WriteReceipt, _segments: &[&str]) -> ApiResult {
    response::network_created(receipt)
}

pub fn release_created(receipt: WriteReceipt, _segments: &[&str]) -> ApiResult {
    stacks::release_created(&receipt)
}

pub fn run_created(receipt: WriteReceipt, _segments: &[&str]) -> ApiResult {
    jobs::command_created(receipt)
}

pub fn triggered(receipt: WriteReceipt, segments: &[&str]) -> ApiResult {
    // The job was removed since, so only the client's reference to it is known.
    let ["peer", "services", job, "trigger"] = *segments else {
        return response::updated(receipt);
    };
    jobs::triggered(job.to_owned(), &receipt)
}
