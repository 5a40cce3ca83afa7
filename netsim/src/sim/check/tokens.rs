//! Checks of join tokens. They compare the admissions with the operators' requests, not with the
//! records of the tokens.
//!
//! - T1: a token admits no more nodes than its limit.
//! - T2: a token admits no node after it has expired, or after its revocation or rotation was
//!   acknowledged.

use crate::sim::context::Context;
use crate::sim::node::Node;
use peer_core::io::{Reply, Request, RequestId};
use peer_model::ids::{ClusterId, NodeId, TokenId};
use peer_model::record::{Record, Value};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};

/// The history of the tokens that operators have obtained.
#[derive(Debug, Default)]
pub struct TokenChecker {
    tokens: BTreeMap<TokenId, TokenHistory>,
    /// The tokens that each open request invalidates.
    invalidations: BTreeMap<RequestId, Vec<TokenId>>,
    /// The latest request, if it is an admission that has not been written.
    admission: Option<(NodeId, TokenId)>,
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

    /// Records a request that a node with the wall time `now` is about to receive.
    pub fn record_request(
        &mut self,
        id: RequestId,
        request: &Request,
        cluster: ClusterId,
        now: WallTime,
    ) {
        self.admission = None;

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
            Request::RevokeToken { id: token } => {
                self.invalidations.insert(id, vec![*token]);
            }
            Request::RotateTokens => {
                let all_tokens = self.tokens.keys().copied().collect();
                self.invalidations.insert(id, all_tokens);
            }
            Request::Admit(candidate) => {
                self.admission = Some((candidate.node, TokenId::from_key(&candidate.token)))
            }
            _ => {}
        }
    }

    /// Records the reply to a request.
    pub fn record_reply(&mut self, id: RequestId, reply: &Reply) {
        if reply.is_err() {
            self.admission = None;
        }

        let Some(invalidated) = self.invalidations.remove(&id) else {
            return;
        };
        let is_acknowledged = reply
            .as_ref()
            .is_ok_and(|receipt| receipt.pending().is_none());
        if is_acknowledged {
            for token in invalidated {
                self.tokens.entry(token).or_default().is_invalidated = true;
            }
        }
    }

    /// Checks T1 and T2 if `record`, which `leader` has just written, results from the latest
    /// request. Even an admission that is not committed yet can take effect later.
    pub fn check_record(&mut self, ctx: &mut Context, leader: &Node, record: &Record) {
        let Some(Value::Admission(admission)) = &record.value else {
            return;
        };
        let Some((node, id)) = self.admission.filter(|(node, _)| *node == admission.node) else {
            return;
        };
        self.admission = None;

        let n = leader.index;
        let token = self.tokens.entry(id).or_default();
        token.admitted.insert(node);
        if let Some(max_uses) = token.max_uses
            && token.admitted.len() > max_uses as usize
        {
            ctx.report_violation("T1", || {
                format!("n{n} admitted more than {max_uses} nodes with token {id}")
            });
        }

        let now = leader.clock.now(ctx.now).wall;
        let has_expired = token.expires.is_some_and(|expires| expires <= now);
        if token.is_invalidated || has_expired {
            ctx.report_violation("T2", || {
                format!("n{n} admitted a node with the invalid token {id}: {token:?}")
            });
        }
    }
}
