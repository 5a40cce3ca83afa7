//! The global flags `--queue` and `--request-id`, and the commands that accept them.
//!
//! Without a quorum, `--queue` stores a change on the node. `--request-id` repeats a change whose
//! outcome was unknown, without applying it twice.
//!
//! Both flags describe one request. A command whose requests depend on each other, such as `peer
//! stack deploy`, accepts neither.

use super::{global_flag, innermost, is_global_flag};
use crate::client::CommandPolicy;
use crate::error::CliError;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches};
use parking_lot::Mutex;
use peer_model::ticket::Ticket;

const QUEUE_ARG: &str = "queue";
const REQUEST_ID_ARG: &str = "request-id";

/// The commands that accept both flags. They send one request for each object that they name.
const QUEUEABLE: [&str; 13] = [
    "service create",
    "service update",
    "service scale",
    "service rollback",
    "service rm",
    "secret create",
    "secret update",
    "secret rm",
    "config create",
    "config update",
    "config rm",
    "network create",
    "network rm",
];

/// The commands that accept only `--request-id`.
const ONLY_REPEATABLE: [&str; 13] = [
    "service promote",
    "service abort",
    "node update",
    "node promote",
    "node demote",
    "node rm",
    "cluster rotate-keys",
    "cluster settings",
    "tls settings",
    "tls add",
    "tls rm",
    "tls renew",
    "unlock-key",
];

/// The positional arguments with which those commands name several objects.
const OBJECT_LISTS: [&str; 4] = ["services", "nodes", "names", "networks"];

/// The flags that affect only the output of those commands, or how long they wait.
const OUTPUT_FLAGS: [&str; 3] = ["detach", "quiet", "format"];

/// Returns the definitions of the flags.
pub fn args() -> [Arg; 2] {
    [
        global_flag(
            QUEUE_ARG,
            "Without a quorum, store the change on the node and exit with 4 (see: peer queue)",
        )
        .action(ArgAction::SetTrue),
        global_flag(
            REQUEST_ID_ARG,
            "Repeat a change whose outcome was unknown, without applying it twice",
        )
        .value_name("ID")
        .value_parser(clap::value_parser!(Ticket)),
    ]
}

/// Returns the policy that the flags select. Fails if the command does not accept one of them.
pub fn policy(matches: &ArgMatches) -> Result<CommandPolicy, CliError> {
    // Walk to the innermost subcommand. `--queue` counts at any level.
    let mut names = Vec::new();
    let mut queue = matches.get_flag(QUEUE_ARG);
    let mut leaf = matches;
    while let Some((name, inner)) = leaf.subcommand() {
        names.push(name);
        queue |= matches!(inner.try_get_one(QUEUE_ARG), Ok(Some(&true)));
        leaf = inner;
    }
    let command = names.join(" ");

    let is_queueable = QUEUEABLE.contains(&command.as_str());
    if queue && !is_queueable {
        return Err(
            CliError::usage(format!("--queue cannot be used with peer {command}")).hint(
                "only single changes of services, secrets, configs and networks can be queued",
            ),
        );
    }

    let accepts_request_id = is_queueable || ONLY_REPEATABLE.contains(&command.as_str());
    let given_id: Option<Ticket> = innermost(matches, REQUEST_ID_ARG);
    if given_id.is_some() && !accepts_request_id {
        return Err(
            CliError::usage(format!("--request-id cannot be used with peer {command}")).hint(
                "check the outcome with `peer audit`, and repeat the command without the flag",
            ),
        );
    }
    if given_id.is_some() && names_several_objects(leaf) {
        return Err(CliError::usage("--request-id identifies one request")
            .hint("name only the object whose outcome was unknown"));
    }

    Ok(CommandPolicy {
        queue,
        accepts_request_id,
        arguments: change_arguments(&command, leaf),
        given_id: Mutex::new(given_id),
        ..CommandPolicy::default()
    })
}

/// Returns the command's name and the arguments that determine its change, as `ID=VALUE`. The
/// order of different flags and their spelling do not affect the result.
fn change_arguments(command: &str, matches: &ArgMatches) -> Vec<String> {
    let mut ids: Vec<&str> = matches.ids().map(clap::Id::as_str).collect();
    ids.sort_unstable();

    let mut arguments = vec![command.to_owned()];
    for id in ids {
        if !determines_change(id) || matches.value_source(id) == Some(ValueSource::DefaultValue) {
            continue;
        }

        for value in matches.get_raw(id).into_iter().flatten() {
            arguments.push(format!("{id}={}", value.to_string_lossy()));
        }
    }
    arguments
}

/// Returns false for an argument that may differ between a command and its repetition.
fn determines_change(id: &str) -> bool {
    // clap adds a group for each struct of arguments, under the name of the struct.
    if id.starts_with(char::is_uppercase) {
        return false;
    }

    // A repetition names only one of the objects. The path of its request identifies that object.
    if OBJECT_LISTS.contains(&id) {
        return false;
    }

    !is_global_flag(id) && !OUTPUT_FLAGS.contains(&id)
}

fn names_several_objects(matches: &ArgMatches) -> bool {
    OBJECT_LISTS
        .iter()
        .filter_map(|id| matches.try_get_raw(id).ok().flatten())
        .any(|values| values.len() > 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::NoLocalCommands;

    const ID: &str = "0000000000000000000000005-9";

    fn policy_of(line: &str) -> Result<CommandPolicy, CliError> {
        let command = crate::command::<NoLocalCommands>();
        policy(&command.try_get_matches_from(line.split(' ')).unwrap())
    }

    #[test]
    fn listed_commands_exist() {
        let root = crate::command::<NoLocalCommands>();
        for path in QUEUEABLE.iter().chain(&ONLY_REPEATABLE) {
            let found = path
                .split(' ')
                .try_fold(&root, |command, name| command.find_subcommand(name));
            assert!(found.is_some(), "{path}");
        }
    }

    #[test]
    fn queue_flag_is_accepted_at_any_level() {
        assert!(policy_of("peer --queue service rm a b").unwrap().queue);
        assert!(policy_of("peer service remove --queue a").unwrap().queue);
        assert!(!policy_of("peer service rm a").unwrap().queue);
    }

    #[test]
    fn flags_are_refused_where_they_cannot_describe_one_request() {
        policy_of(&format!("peer --request-id {ID} node rm a")).unwrap();

        for line in [
            "peer stack deploy --queue shop".to_owned(),
            "peer node rm --queue a".to_owned(),
            format!("peer --request-id {ID} stack rm shop"),
            format!("peer --request-id {ID} service scale a=1 b=2"),
            format!("peer --request-id {ID} service rm a b"),
            format!("peer --request-id {ID} secret rm a b"),
            format!("peer --request-id {ID} config rm a b"),
            format!("peer --request-id {ID} network rm a b"),
            format!("peer --request-id {ID} node demote a b"),
            format!("peer --request-id {ID} tls rm a b"),
        ] {
            assert_eq!(policy_of(&line).unwrap_err().code(), 2, "{line}");
        }
    }

    #[test]
    fn arguments_differ_only_if_change_differs() {
        let arguments = |line: &str| policy_of(line).unwrap().arguments;
        let first = arguments("peer service update --image a --force web");

        let repeated =
            format!("peer service update -d --force --image=a -H /s --request-id {ID} web");
        assert_eq!(arguments(&repeated), first);
        assert_eq!(arguments("peer node rm a b"), arguments("peer node rm b"));

        assert_ne!(
            arguments("peer service update --image b --force web"),
            first
        );
        assert_ne!(arguments("peer service update --image a web"), first);
        assert_ne!(
            arguments("peer node promote a"),
            arguments("peer node demote a")
        );
    }
}
