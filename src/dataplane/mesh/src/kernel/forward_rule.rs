//! The iptables rule that accepts forwarded mesh traffic, which the engine would otherwise drop.
//!
//! The operator's rules in `DOCKER-USER` must always be evaluated first. The rule is therefore
//! never in that chain. It is in `FORWARD`, directly after the engine's jump to that chain. The
//! engine and ufw only insert rules at the top of `FORWARD` or append them, and the engine moves
//! its jump back to the top. Such changes can delay mesh traffic until the next check, but cannot
//! move this rule ahead of the operator's rules.
//!
//! The mesh sets `MARK` on the connections that it forwards.

use peer_linux::conntrack::MARK;
use peer_linux::tool::{ToolError, run};
use std::time::Duration;

const JUMP: &str = "FORWARD -j DOCKER-USER";
/// Identifies the mesh's rule in a listing.
const COMMENT: &str = "--comment \"peer mesh\"";
/// How long the jump may be missing. The engine moves it with two commands: delete, then insert.
const JUMP_GRACE: Duration = Duration::from_millis(250);

/// Puts the rule in its place and removes it from any other place. Returns false, and leaves no
/// rule, if the jump to `DOCKER-USER` does not exist.
pub async fn install() -> Result<bool, ToolError> {
    let mut listing = list().await?;

    // Do not remove the rule only because the engine is moving its jump right now.
    let has_own_rule = own_rules(&listing).next().is_some();
    if has_own_rule && jump_position(&listing).is_none() {
        tokio::time::sleep(JUMP_GRACE).await;
        listing = list().await?;
    }

    commit(&install_commands(&listing)).await?;
    Ok(jump_position(&listing).is_some())
}

/// Removes the rule from every chain.
pub async fn remove() -> Result<(), ToolError> {
    commit(&delete_commands(&list().await?)).await
}

async fn list() -> Result<String, ToolError> {
    run("iptables", &["-w", "5", "-S"], "").await
}

/// Runs iptables commands in one transaction.
async fn commit(commands: &[String]) -> Result<(), ToolError> {
    if commands.is_empty() {
        return Ok(());
    }

    let input = format!("*filter\n{}\nCOMMIT\n", commands.join("\n"));
    run("iptables-restore", &["-w", "5", "--noflush"], &input)
        .await
        .map(drop)
}

/// Returns the rules in the output of `iptables -S`. Each starts with the name of its chain.
fn rules(listing: &str) -> impl Iterator<Item = &str> {
    listing.lines().filter_map(|line| line.strip_prefix("-A "))
}

fn forward_rules(listing: &str) -> impl Iterator<Item = &str> {
    rules(listing).filter(|rule| rule.starts_with("FORWARD "))
}

fn own_rules(listing: &str) -> impl Iterator<Item = &str> {
    rules(listing).filter(|rule| rule.contains(COMMENT))
}

/// Returns the rule number that the jump has once the mesh's rules are deleted.
fn jump_position(listing: &str) -> Option<usize> {
    forward_rules(listing)
        .filter(|rule| !rule.contains(COMMENT))
        .position(|rule| rule == JUMP)
        .map(|index| index + 1)
}

fn delete_commands(listing: &str) -> Vec<String> {
    own_rules(listing)
        .map(|rule| format!("-D {rule}"))
        .collect()
}

/// Returns the commands that leave exactly one rule of the mesh, directly after the jump.
fn install_commands(listing: &str) -> Vec<String> {
    let after_jump = forward_rules(listing)
        .skip_while(|rule| *rule != JUMP)
        .nth(1);
    let is_in_place = after_jump.is_some_and(|rule| rule.contains(COMMENT));
    if is_in_place && own_rules(listing).count() == 1 {
        return Vec::new();
    }

    let mut commands = delete_commands(listing);
    if let Some(position) = jump_position(listing) {
        let matches_mark = format!("-m connmark --mark {MARK:#x}/{MARK:#x}");

        // Rule numbers shift if another program changes the chain after the listing. Inserting the
        // jump again in the same transaction keeps the two rules in order in any case.
        commands.extend([
            format!("-D {JUMP}"),
            format!("-I FORWARD {position} {matches_mark} -m comment {COMMENT} -j ACCEPT"),
            // The same position pushes the mesh's rule down, to directly after the jump.
            format!("-I FORWARD {position} -j DOCKER-USER"),
        ]);
    }

    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCEPT: &str =
        "-m connmark --mark 0x10000000/0x10000000 -m comment --comment \"peer mesh\" -j ACCEPT";

    fn commands(rules: &[&str]) -> Vec<String> {
        let listing: String = rules
            .iter()
            .map(|rule| format!("-A {}\n", rule.replace("OWN", ACCEPT)))
            .collect();
        install_commands(&listing)
            .iter()
            .map(|command| command.replace(ACCEPT, "OWN"))
            .collect()
    }

    #[test]
    fn rule_directly_after_jump_is_left_alone() {
        assert_eq!(
            commands(&[
                "INPUT -j DROP",
                JUMP,
                "FORWARD OWN",
                "FORWARD -j DOCKER-FORWARD"
            ]),
            [""; 0]
        );
    }

    #[test]
    fn misplaced_rules_move_behind_jump_and_earlier_rules_stay_first() {
        let listing = [
            "INPUT -j DROP",
            "FORWARD OWN",
            "FORWARD -s 10.0.0.9/32 -j DROP",
            JUMP,
            "DOCKER-USER OWN",
        ];
        let expected = [
            "-D FORWARD OWN",
            "-D DOCKER-USER OWN",
            "-D FORWARD -j DOCKER-USER",
            "-I FORWARD 2 OWN",
            "-I FORWARD 2 -j DOCKER-USER",
        ];
        assert_eq!(commands(&listing), expected);
    }

    #[test]
    fn rule_is_removed_without_jump() {
        assert_eq!(
            commands(&["FORWARD OWN", "FORWARD -j DOCKER-FORWARD"]),
            ["-D FORWARD OWN"]
        );
    }
}
