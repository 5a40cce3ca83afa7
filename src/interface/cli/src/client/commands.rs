//! Request ids and retries for the requests that change the cluster.
//!
//! Each such command has a random id, and the cluster executes an id at most once. If the result of
//! an attempt is unknown, the client therefore sends the command again with the same id.
//!
//! The id is sent as a [`Ticket`], whose `since` is `None` in a first attempt. In a retry, it is an
//! index that the cluster's log of commands had reached before the first attempt. Only a later
//! entry of that log can have executed the command.

use super::{ApiError, ApiResult};
use crate::error::CliError;
use parking_lot::Mutex;
use peer_api_types::ErrorCode;
use peer_model::ids::CommandId;
use peer_model::ticket::Ticket;
use ring::digest::{Context, SHA256};
use ring::rand::{SecureRandom, SystemRandom};
use std::time::{Duration, Instant};

/// How long a command is retried after its first attempt without a result. It covers the election
/// of a leader and the restart of an agent.
const RETRY_TIME: Duration = Duration::from_secs(30);
/// The wait between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the id for the first attempt of a command.
fn random_id() -> ApiResult<Ticket> {
    let mut bytes = [0; 16];
    SystemRandom::new().fill(&mut bytes).map_err(|_| {
        let error = CliError::new("cannot create a request id: no random numbers available");
        ApiError::Unreachable { error, sent: false }
    })?;

    Ok(Ticket {
        command: CommandId::from_u128(u128::from_le_bytes(bytes)),
        since: None,
    })
}

/// Returns the id for the attempt after the one with `id`, which failed with `error`.
///
/// Once `since` is set, it never changes. The first retry takes it from the agent's error response,
/// or else uses `index_before`, a log index from before the first attempt.
fn id_for_retry(id: Ticket, error: &ApiError, index_before: u64) -> Ticket {
    let from_agent = error
        .body()
        .and_then(|body| body.request_id.as_deref())
        .and_then(|text| text.parse::<Ticket>().ok())
        .filter(|ticket| ticket.command == id.command)
        .and_then(|ticket| ticket.since);

    Ticket {
        command: id.command,
        since: Some(id.since.or(from_agent).unwrap_or(index_before)),
    }
}

/// How one run of the CLI sends its commands.
#[derive(Debug)]
pub struct CommandPolicy {
    /// True if an agent without a quorum should store a command and submit it later, instead of
    /// refusing it.
    pub queue: bool,
    /// True if the running CLI command accepts `--request-id`.
    pub accepts_request_id: bool,
    /// The arguments that determine the change, if the CLI command accepts `--request-id`.
    pub arguments: Vec<String>,
    /// The value of `--request-id`, until the first command has taken it.
    pub given_id: Mutex<Option<Ticket>>,
    /// How long a command without a result is retried.
    pub retry_time: Duration,
}

impl Default for CommandPolicy {
    fn default() -> Self {
        Self {
            queue: false,
            accepts_request_id: false,
            arguments: Vec::new(),
            given_id: Mutex::new(None),
            retry_time: RETRY_TIME,
        }
    }
}

impl CommandPolicy {
    /// Calls `attempt` until the command has a result, or until the time for retries has passed.
    ///
    /// `request` describes the command in messages, and `report` prints progress. `log_index`
    /// returns an index that the log has reached, and is awaited before the first attempt.
    pub(super) async fn send<F: Future<Output = ApiResult<String>>>(
        &self,
        request: &str,
        log_index: impl Future<Output = ApiResult<u64>>,
        attempt: impl Fn(Ticket) -> F,
        report: impl Fn(&str),
    ) -> ApiResult<String> {
        let (mut id, index_before) = match self.take_given_id() {
            // An earlier run may have sent this id, so the log may already contain the command.
            // Only index 0 is sure to precede it.
            Some(id) => (id, 0),
            None => (random_id()?, log_index.await?),
        };
        let mut deadline = None;

        loop {
            let error = match attempt(id).await {
                Err(error) if leaves_outcome_open(&error, id) => error,
                result => return result,
            };
            id = id_for_retry(id, &error, index_before);

            let deadline = *deadline.get_or_insert_with(|| Instant::now() + self.retry_time);
            if Instant::now() >= deadline {
                return Err(self.give_up(request, id, &error));
            }

            report(&format!(
                "no result yet for request {id}: retrying for up to {} s",
                self.retry_time.as_secs()
            ));
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the value of the header `Peer-Request-Intent`: a digest of the command line and of
    /// `input`. Returns `None` if no later run of the CLI can repeat the command.
    pub(super) fn intent(&self, input: &str) -> Option<String> {
        if !self.accepts_request_id {
            return None;
        }

        let mut context = Context::new(&SHA256);
        for text in self.arguments.iter().map(String::as_str).chain([input]) {
            context.update(&(text.len() as u64).to_be_bytes());
            context.update(text.as_bytes());
        }
        Some(hex::encode(context.finish()))
    }

    /// Returns the value of `--request-id`, unless a command has already been sent with it.
    pub(super) fn unsent_id(&self) -> Option<Ticket> {
        *self.given_id.lock()
    }

    fn take_given_id(&self) -> Option<Ticket> {
        self.given_id.lock().take()
    }

    /// Returns the error for a command whose last attempt failed with `last_error`.
    fn give_up(&self, request: &str, id: Ticket, last_error: &ApiError) -> ApiError {
        // The agent's other errors describe only the last attempt, which changed nothing.
        let cause = match last_error {
            ApiError::Unreachable { error, .. } => error.message(),
            _ => "the cluster has not reported a result",
        };
        let hint = if self.accepts_request_id {
            format!(
                "the change may still take effect; to get its result without applying it twice, \
                 repeat the command for this object with: --request-id {id}"
            )
        } else {
            CHECK_BEFORE_REPEATING.to_owned()
        };

        let message = format!("the outcome of request {id} ({request}) is unknown: {cause}");
        ApiError::OutcomeUnknown(CliError::outcome_unknown(message).hint(hint))
    }
}

/// Returns the error for a run of the CLI that failed with `error` and did not send `unsent_id`.
///
/// Exit code 1 means that nothing was changed. A retry that fails before it sends its request has
/// no information about the first attempt, which may even be the cause of the failure.
pub(crate) fn error_for_unsent_retry(error: CliError, unsent_id: Option<Ticket>) -> CliError {
    // An id without a log index is a first attempt.
    let Some(id) = unsent_id.filter(|id| id.since.is_some()) else {
        return error;
    };
    if !error.is_general_failure() {
        return error;
    }

    let message = format!(
        "{error}; request {id} was not sent again, and its first attempt may have been applied"
    );
    CliError::outcome_unknown(message).hint("check its outcome with: peer audit")
}

/// The hint for an unknown outcome that `--request-id` cannot resolve.
pub(super) const CHECK_BEFORE_REPEATING: &str = "the change may still take effect; when `peer \
    status` shows a leader, check `peer audit` before you repeat the command";

/// Returns true if the command may take effect although its attempt with `id` failed with `error`.
fn leaves_outcome_open(error: &ApiError, id: Ticket) -> bool {
    let is_retry = id.since.is_some();

    match error {
        ApiError::OutcomeUnknown(_) => true,
        ApiError::InvalidResponse(_) => is_retry,
        ApiError::Unreachable { sent, .. } => *sent || is_retry,
        ApiError::Rejected { .. } if error.is(ErrorCode::OutcomeUnknown) => true,
        ApiError::Rejected { .. } if error.is(ErrorCode::Queued) => false,
        // An agent that cannot serve a retry reports nothing about the earlier attempt.
        ApiError::Rejected { status, .. } => is_retry && matches!(status, 502..=504),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Client;
    use crate::testing::{
        FakeAgent, FakeRequest, HANG_UP, LOG_INDEX, PING_LOG_INDEX, console, error_response,
    };
    use peer_api_types::ErrorBody;
    use serde_json::{Value, json};
    use std::sync::Arc;

    /// Starts an agent that responds to its `n`th request with `respond(n, request id)`. Also
    /// returns the request ids that it has received.
    fn agent(
        respond: impl Fn(usize, &str) -> (u16, Value) + Send + 'static,
    ) -> (FakeAgent, Arc<Mutex<Vec<String>>>) {
        let ids = Arc::new(Mutex::new(Vec::new()));
        let received = ids.clone();
        let agent = FakeAgent::start(move |request: FakeRequest| {
            let id = request.request_id.unwrap_or_default();
            let mut received = received.lock();
            received.push(id.clone());
            respond(received.len(), &id)
        });

        (agent, ids)
    }

    fn unavailable(code: ErrorCode, request_id: Option<String>) -> (u16, Value) {
        let body = ErrorBody {
            request_id,
            ..ErrorBody::new(code, "text of the agent")
        };
        error_response(503, body)
    }

    async fn remove_web(client: &Client) -> Result<Value, CliError> {
        Ok(client.delete("/services/web").await?)
    }

    #[tokio::test]
    async fn unknown_outcome_is_retried_with_ticket_of_agent() {
        let (agent, ids) = agent(|attempt, id| match attempt {
            1 => unavailable(ErrorCode::OutcomeUnknown, Some(format!("{id}-41"))),
            _ => (200, json!({})),
        });
        let (console, _, err) = console(false);
        let client = agent.client().with_notices(console);

        remove_web(&client).await.unwrap();
        remove_web(&client).await.unwrap();

        let ids = ids.lock();
        assert_eq!(ids[1], format!("{}-41", ids[0]));
        assert!(!ids[2].starts_with(&ids[0]), "{ids:?}");
        assert!(err.text().contains(&ids[1]), "{}", err.text());
    }

    #[tokio::test]
    async fn broken_connection_is_retried_with_same_id() {
        let (agent, ids) = agent(|attempt, _| match attempt {
            1 => (HANG_UP, Value::Null),
            _ => (200, json!({})),
        });

        remove_web(&agent.client()).await.unwrap();

        let ids = ids.lock();
        assert_eq!(ids[1], format!("{}-{PING_LOG_INDEX}", ids[0]));
    }

    #[tokio::test]
    async fn broken_connection_is_retried_with_index_from_before_first_attempt() {
        let (agent, ids) = agent(|request, _| match request {
            1 => (200, json!({ LOG_INDEX: 9_000 })),
            2 => (HANG_UP, Value::Null),
            3 => (503, json!({ LOG_INDEX: 9_001 })),
            _ => (200, json!({})),
        });
        let client = agent.client();

        client.get_text("/services/web").await.unwrap();
        remove_web(&client).await.unwrap();

        let ids = ids.lock();
        let retry = format!("{}-9000", ids[1]);
        assert_eq!(ids[2..], [retry.as_str(); 2]);
    }

    #[tokio::test]
    async fn given_id_is_not_retried_with_current_index() {
        let given = CommandId::from_u128(5).to_string();
        let (agent, ids) = agent(|attempt, _| match attempt {
            1 => (HANG_UP, Value::Null),
            _ => (200, json!({})),
        });
        let client = agent.client().with_policy(CommandPolicy {
            given_id: Mutex::new(given.parse().ok()),
            ..CommandPolicy::default()
        });

        remove_web(&client).await.unwrap();

        assert_eq!(ids.lock()[1], format!("{given}-0"));
    }

    #[tokio::test]
    async fn no_quorum_on_first_attempt_is_ordinary_failure() {
        let (agent, ids) = agent(|_, _| unavailable(ErrorCode::NoQuorum, None));

        let error = remove_web(&agent.client()).await.unwrap_err();

        assert_eq!(error.code(), 1);
        assert_eq!(ids.lock().len(), 1);
    }

    #[tokio::test]
    async fn no_quorum_on_retry_leaves_outcome_unknown() {
        let (agent, ids) = agent(|attempt, id| match attempt {
            1 => unavailable(ErrorCode::OutcomeUnknown, Some(format!("{id}-7"))),
            _ => unavailable(ErrorCode::NoQuorum, None),
        });
        let client = agent.client().with_policy(CommandPolicy {
            accepts_request_id: true,
            retry_time: RETRY_INTERVAL,
            ..CommandPolicy::default()
        });

        let error = remove_web(&client).await.unwrap_err();

        let flag = format!("--request-id {}-7", ids.lock()[0]);
        assert_eq!(error.code(), 5);
        assert!(error.hint_text().unwrap().ends_with(&flag), "{error:?}");
    }

    #[tokio::test]
    async fn given_id_is_used_for_first_command_only() {
        let given = format!("{}-9", CommandId::from_u128(5));
        let (agent, ids) = agent(|_, _| (200, json!({})));
        let client = agent.client().with_policy(CommandPolicy {
            given_id: Mutex::new(given.parse().ok()),
            ..CommandPolicy::default()
        });

        client.get_text("/services/web").await.unwrap();
        remove_web(&client).await.unwrap();
        remove_web(&client).await.unwrap();

        let ids = ids.lock();
        assert_eq!(ids[..2], ["", given.as_str()]);
        assert!(!ids[2].contains('-'), "{ids:?}");
    }

    #[tokio::test]
    async fn failed_retry_exits_with_5_only_before_it_is_sent() {
        let given = format!("{}-9", CommandId::from_u128(5));
        let (agent, _) = agent(|_, _| (200, json!({})));
        let client = agent.client().with_policy(CommandPolicy {
            given_id: Mutex::new(given.parse().ok()),
            ..CommandPolicy::default()
        });
        let fail = || error_for_unsent_retry(CliError::new("gone"), client.unsent_request_id());

        assert_eq!(fail().code(), 5);
        assert!(fail().message().starts_with("gone; "));

        remove_web(&client).await.unwrap();
        assert_eq!(fail().code(), 1);
    }

    #[tokio::test]
    async fn queued_command_exits_with_4_and_names_its_id() {
        let agent = FakeAgent::start(|request| {
            assert!(request.is_queueable);
            unavailable(ErrorCode::Queued, Some("abc".to_owned()))
        });
        let client = agent.client().with_policy(CommandPolicy {
            queue: true,
            ..CommandPolicy::default()
        });

        let error = remove_web(&client).await.unwrap_err();

        assert_eq!(error.code(), 4);
        assert!(error.message().contains("abc"), "{error}");
    }
}
