//! Proof that a host runs a given node, and the hidden command `peer prove-identity`.
//!
//! The CLI sends a random challenge to the host's shell. The host's agent signs it, and the CLI
//! verifies the signature with the public key in the cluster's records.
//!
//! # Invariants
//!
//! - The proof uses the same shell as the secrets that follow it. Another SSH connection to the
//!   same destination could reach another machine.
//! - An agent signs only for clients of its socket, so a host cannot get the signature from another
//!   node's agent.
//! - The proof precedes a restart. With autolock, a restarted agent cannot sign until it has
//!   received the unlock key.

use super::shell::HostShell;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use clap::Args;
use peer_api_types::{IdentityProofRequest, IdentityProofResponse, Node, NodeAdmission};
use peer_crypto::Signature;
use peer_crypto::identity_proof::{self, Challenge};
use peer_model::ids::NodeId;
use peer_model::trust::PublicKey;
use ring::rand::{SecureRandom, SystemRandom};

/// Sign a challenge with this node's key
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "Examples:\n  peer prove-identity $(openssl rand -hex 32)"
)]
pub struct ProveIdentityArgs {
    /// 32 random bytes in hexadecimal
    challenge: String,
}

/// Runs `peer prove-identity`, which is the host's half of the proof. CLIs of other releases depend
/// on its argument and its output.
pub async fn run(
    args: &ProveIdentityArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let request = IdentityProofRequest {
        challenge: args.challenge.clone(),
    };
    let response: IdentityProofResponse = client.post("/peer/identity/proof", &request).await?;
    console.line(&response.signature)
}

/// Checks that the host has the current signing key of the member `id`. The id need not be trusted,
/// so it may come from the host. Returns the cluster's current record of that member.
pub(super) async fn verify_host(
    shell: &mut HostShell,
    id: &str,
    cluster: &Client,
) -> Result<Node, CliError> {
    // `GET /nodes/ID` would also accept a hostname, a prefix or `self`.
    let nodes: Vec<Node> = cluster.get("/nodes").await?;
    let Some(node) = nodes.into_iter().find(|node| node.id == id) else {
        return Err(shell
            .error("the host's node is not a member of the cluster")
            .hint("if the node was removed, first run on that host: peer leave --force"));
    };

    let mut challenge = Challenge::default();
    SystemRandom::new()
        .fill(&mut challenge)
        .map_err(|_| CliError::new("the operating system's random number generator failed"))?;
    let output = shell
        .step("prove_identity", &[&hex::encode(challenge)])
        .await;

    let hint = "check that the SSH destination is the right machine, and that you can trust it";
    let signature = output.map_err(|error| error.hint(hint))?;
    if !is_valid_proof(&signature, &node, &challenge) {
        let reason = format!("the host did not prove that it has the key of node {id}");
        return Err(shell.error(&reason).hint(hint));
    }

    Ok(node)
}

/// Returns how the node became a member, unless that record has not arrived yet.
pub(super) fn admission(node: &Node) -> Option<&NodeAdmission> {
    node.peer_status.as_ref()?.admission.as_ref()
}

/// Returns true if `signature`, in hexadecimal, is the proof of `node` for `challenge`.
fn is_valid_proof(signature: &str, node: &Node, challenge: &Challenge) -> bool {
    let Ok(id) = node.id.parse::<NodeId>() else {
        return false;
    };
    let Some(key) = public_key(node) else {
        return false;
    };
    let Ok(bytes) = hex::decode(signature) else {
        return false;
    };

    identity_proof::is_valid(&Signature::from_bytes(bytes), &key, id, challenge)
}

fn public_key(node: &Node) -> Option<PublicKey> {
    let mut key = [0; 32];
    hex::decode_to_slice(&admission(node)?.public_key, &mut key).ok()?;
    Some(PublicKey(key))
}
