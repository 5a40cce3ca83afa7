//! Checks of join tokens. They compare the admissions with the operators' requests, not with the
//! records of the tokens.
//!
//! - T1: a token admits no more nodes than its limit.
//! - T2: a token admits no node after it has expired, or after the entry that revokes or rotates it.

use crate::sim::context::Context;
use peer_core::io::Request;
use peer_model::command_log::LogPosition;
use peer_model::ids::{ClusterId, NodeId, TokenId};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};

/// The history of the tokens that operators have obtained.
#[derive(Debug, Default)]
pub struct TokenChecker {
    tokens: BTreeMap<TokenId, TokenHistory>,
    /// The leader's wall time when it appended each entry.
    decided_at: BTreeMap<LogPosition, WallTime>,
}

/// The limits of one token, and the nodes that it has admitted.
#[derive(Debug, Default)]
struct TokenHistory {
    expires: Option<WallTime>,
    max_uses: Option<u32>,
    is_invalidated: bool,
    admitted: BTreeSet<NodeId>,
}

impl TokenChecker {
    /// Records that an operator has read a standing token.
    pub fn record_standing_token(&mut self, id: TokenId) {
        self.tokens.entry(id).or_default();
    }

    /// Records the wall time of the leader that has appended the entry at `position`.
    pub fn record_decision(&mut self, position: LogPosition, now: WallTime) {
        self.decided_at.insert(position, now);
    }

    /// Checks a request that the committed entry at `position` carries out.
    pub fn check_request(
        &mut self,
        ctx: &mut Context,
        cluster: ClusterId,
        position: LogPosition,
        request: &Request,
    ) {
        let Some(&now) = self.decided_at.get(&position) else {
            return;
        };

        match request {
            Request::CreateToken {
                secret,
                lifetime,
                max_uses,
                ..
            } => {
                let expires = WallTime(now.0 + lifetime.as_millis() as u64);
                let token = self.tokens.entry(secret.id(cluster)).or_default();
                token.expires = token.expires.max(Some(expires));
                token.max_uses = *max_uses;
            }
            Request::RevokeToken { id } => {
                self.tokens.entry(*id).or_default().is_invalidated = true;
            }
            Request::RotateTokens => {
                for token in self.tokens.values_mut() {
                    token.is_invalidated = true;
                }
            }
            Request::Admit(candidate) => {
                self.check_admission(
                    ctx,
                    candidate.node,
                    TokenId::from_key(&candidate.token),
                    now,
                );
            }
            _ => {}
        }
    }

    /// Checks T1 and T2 for an admission that the leader decided at its wall time `now`.
    fn check_admission(&mut self, ctx: &mut Context, node: NodeId, id: TokenId, now: WallTime) {
        let token = self.tokens.entry(id).or_default();
        token.admitted.insert(node);
        if let Some(max_uses) = token.max_uses
            && token.admitted.len() > max_uses as usize
        {
            ctx.report_violation("T1", || {
                format!("token {id} admitted more than {max_uses} nodes")
            });
        }

        let has_expired = token.expires.is_some_and(|expires| expires <= now);
        if token.is_invalidated || has_expired {
            ctx.report_violation("T2", || {
                format!("the invalid token {id} admitted a node: {token:?}")
            });
        }
    }
}
