//! The search of a syntax tree for a field that the data does not have.

use crate::{Block, Call, IfArm, Node, Pipeline, Term};

/// Returns the first field path on the root value for which `is_known` returns false.
pub(crate) fn find(nodes: &[Node], is_known: &dyn Fn(&[String]) -> bool) -> Option<String> {
    let search = UnknownFieldSearch {
        is_known,
        dot_is_root: true,
    };
    search.in_nodes(nodes)
}

/// Searches a syntax tree for the first field path on the root value that is not known.
#[derive(Clone, Copy)]
struct UnknownFieldSearch<'a> {
    is_known: &'a dyn Fn(&[String]) -> bool,
    /// True if `.` refers to the root value. Otherwise only paths that start with `$` are checked.
    dot_is_root: bool,
}

impl UnknownFieldSearch<'_> {
    fn in_nodes(self, nodes: &[Node]) -> Option<String> {
        nodes.iter().find_map(|node| self.in_node(node))
    }

    fn in_node(self, node: &Node) -> Option<String> {
        match node {
            Node::Text(_) => None,
            Node::Print(pipeline) => self.in_pipeline(pipeline),
            Node::Declare { value, .. } | Node::Assign { value, .. } => self.in_pipeline(value),
            Node::If { arms, otherwise } => {
                let in_arms = arms.iter().find_map(|arm| self.in_arm(arm));
                in_arms.or_else(|| self.in_nodes(otherwise))
            }
            Node::With(block) | Node::Range { block, .. } => self.in_block(block),
        }
    }

    fn in_arm(self, arm: &IfArm) -> Option<String> {
        self.in_pipeline(&arm.condition)
            .or_else(|| self.in_nodes(&arm.body))
    }

    fn in_block(self, block: &Block) -> Option<String> {
        let body_search = Self {
            dot_is_root: false,
            ..self
        };

        self.in_pipeline(&block.subject)
            .or_else(|| body_search.in_nodes(&block.body))
            .or_else(|| self.in_nodes(&block.otherwise))
    }

    fn in_pipeline(self, pipeline: &Pipeline) -> Option<String> {
        let mut terms = pipeline.0.iter().flat_map(Call::terms);
        terms.find_map(|term| self.in_term(term))
    }

    fn in_term(self, term: &Term) -> Option<String> {
        let (prefix, names) = match term {
            Term::Field(names) if self.dot_is_root => (".", names),
            Term::Variable(name, names) if name.is_empty() => ("$.", names),
            Term::Parenthesized(pipeline, _) => return self.in_pipeline(pipeline),
            _ => return None,
        };

        if names.is_empty() || (self.is_known)(names) {
            return None;
        }
        Some(format!("{prefix}{}", names.join(".")))
    }
}
