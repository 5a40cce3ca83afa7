//! The steps that `peer volume rm` and `peer stack rm --volumes` share: they list the data, ask for
//! a confirmation, and wait until every node has deleted it.

use crate::client::{Client, POLL_INTERVAL, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::table::format_table;
use peer_api_types::{DeletingNode, DeletionPlan, PendingDeletion};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the tasks may take to stop, and the engines to delete the files.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const CONTINUATION_HINT: &str =
    "each node deletes its copies as soon as it can; `peer status` lists those that remain";

/// The data that a command deletes.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    /// The volumes with these names.
    Volumes(&'a [String]),
    /// The volumes, pushed images and variables of the stack with this name.
    Stack(&'a str),
}

impl Scope<'_> {
    /// Lists what would be deleted, and fails unless the user agrees or `is_confirmed` is set.
    pub async fn confirm(
        self,
        is_confirmed: bool,
        client: &Client,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let (parameter, value) = match self {
            Self::Volumes(names) => ("volumes", names.join(",")),
            Self::Stack(name) => ("stack", name.to_owned()),
        };
        let path = with_query("/peer/deletion-plan", &[(parameter, value.as_str())]);
        let plan: DeletionPlan = client.get(&path).await?;
        print_plan(&plan, console);

        let question = match self {
            Self::Volumes(_) => "Delete this data permanently?".to_owned(),
            Self::Stack(name) => format!("Remove stack {name}, and delete its data permanently?"),
        };
        if !is_confirmed && !console.confirm(&question)? {
            return Err(CliError::new("removal cancelled: nothing was deleted"));
        }
        Ok(())
    }

    /// Waits until every node has deleted the data. Fails once the remaining nodes cannot do so.
    pub async fn wait(self, client: &Client) -> Result<(), CliError> {
        let deadline = Instant::now() + WAIT_TIMEOUT;

        loop {
            let deletions: Vec<PendingDeletion> = match client.get("/peer/deletions").await {
                Ok(deletions) => deletions,
                Err(error) => return Err(CliError::from(error).hint(CONTINUATION_HINT)),
            };

            let own = deletions.iter().filter(|deletion| self.covers(deletion));
            let nodes = Vec::from_iter(own.flat_map(|deletion| &deletion.nodes));
            if nodes.is_empty() {
                return Ok(());
            }

            let is_working = nodes.iter().any(|node| node.obstacle.is_empty());
            if !is_working || Instant::now() >= deadline {
                return Err(unfinished(&nodes));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn covers(self, deletion: &PendingDeletion) -> bool {
        match self {
            Self::Volumes(names) => names.iter().any(|name| deletion.volumes.contains(name)),
            Self::Stack(name) => deletion.stack == name,
        }
    }
}

fn print_plan(plan: &DeletionPlan, console: &mut Console) {
    let mut rows = Vec::new();
    for volume in &plan.volumes {
        for hostname in &volume.hostnames {
            rows.push(vec![format!("volume {}", volume.name), hostname.clone()]);
        }

        let unknown = plan
            .unreachable
            .iter()
            .filter(|it| !volume.hostnames.contains(it));
        for hostname in unknown {
            let place = format!("{hostname} (not responding, may have a copy)");
            rows.push(vec![format!("volume {}", volume.name), place]);
        }
    }
    for image in &plan.images {
        rows.push(vec![format!("image {image}"), "all".to_owned()]);
    }
    if plan.has_variables {
        rows.push(vec!["the stack's variables".to_owned(), "all".to_owned()]);
    }

    if rows.is_empty() {
        console.note("There is no data to delete.");
    } else {
        console.note(format_table(&["TO DELETE", "NODE"], &rows).trim_end());
    }
    for line in &plan.kept {
        console.note(line);
    }
}

fn unfinished(nodes: &[&DeletingNode]) -> CliError {
    let mut places = BTreeSet::new();
    for DeletingNode { hostname, obstacle } in nodes {
        places.insert(match obstacle.as_str() {
            "" => format!("{hostname} (the node is still working on it)"),
            obstacle => format!("{hostname} ({obstacle})"),
        });
    }

    let places = Vec::from_iter(places).join(", ");
    CliError::new(format!("the deletion has not ended on {places}")).hint(CONTINUATION_HINT)
}
