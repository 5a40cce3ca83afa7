//! Template parser. It builds the syntax tree from the lexer's segments and tokens.

use super::lexer::{self, Segment, Token};
use super::{Call, MAX_DEPTH, Node, ParseError, Pipeline, SyntaxError, Template, Term, functions};

/// Parses `text`. `extra_functions` lists the allowed functions in addition to the built-in ones.
pub fn parse_template(text: &str, extra_functions: &[&str]) -> Result<Template, ParseError> {
    let segments = lexer::split_segments(text)?;
    let mut parser = Parser {
        segments: segments.into_iter(),
        extra_functions,
        depth: 0,
    };
    let (body, end) = parser.block()?;
    match end {
        BlockEnd::EndOfInput => Ok(Template {
            body,
            max_steps: super::render::MAX_STEPS,
        }),
        BlockEnd::End => Err(ParseError::UnmatchedEnd),
        BlockEnd::Else(_) => Err(ParseError::UnmatchedElse),
    }
}

struct Parser<'t, I> {
    segments: I,
    extra_functions: &'t [&'t str],
    depth: usize,
}

/// The construct that ended a block.
enum BlockEnd {
    /// The end of the template text.
    EndOfInput,
    /// An `{{end}}` action.
    End,
    /// An `{{else}}` action, with the tokens after it: `if PIPELINE` or none.
    Else(Vec<Token>),
}

impl<'t, I: Iterator<Item = Segment<'t>>> Parser<'t, I> {
    fn block(&mut self) -> Result<(Vec<Node>, BlockEnd), ParseError> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(ParseError::TooDeep);
        }
        let mut body = Vec::new();
        let end = loop {
            let action = match self.segments.next() {
                None => break BlockEnd::EndOfInput,
                Some(Segment::Text(text)) => {
                    body.push(Node::Text(text.to_owned()));
                    continue;
                }
                Some(Segment::Action(action)) => action,
            };
            let tokens =
                lexer::tokenize(action).map_err(|reason| invalid_action_error(action, reason))?;
            match tokens.split_first() {
                Some((Token::Name(name), [])) if name == "end" => break BlockEnd::End,
                Some((Token::Name(name), rest)) if name == "else" => {
                    break BlockEnd::Else(rest.to_vec());
                }
                _ => body.push(self.node(action, &tokens)?),
            }
        };
        self.depth -= 1;
        Ok((body, end))
    }

    fn node(&mut self, action: &str, tokens: &[Token]) -> Result<Node, ParseError> {
        let invalid = |reason| invalid_action_error(action, reason);
        match tokens {
            [Token::Name(name), rest @ ..] if name == "if" => self.if_chain(action, rest),
            [Token::Name(name), rest @ ..] if name == "with" => {
                let subject = self.pipeline(rest).map_err(invalid)?;
                let (body, otherwise) = self.body_and_else(action)?;
                Ok(Node::With {
                    subject,
                    body,
                    otherwise,
                })
            }
            [Token::Name(name), rest @ ..] if name == "range" => {
                let (key, value, rest) = match rest {
                    [
                        Token::Variable(key, a),
                        Token::Comma,
                        Token::Variable(value, b),
                        Token::Declare,
                        rest @ ..,
                    ] if a.is_empty() && b.is_empty() => {
                        (Some(key.clone()), Some(value.clone()), rest)
                    }
                    [Token::Variable(value, a), Token::Declare, rest @ ..] if a.is_empty() => {
                        (None, Some(value.clone()), rest)
                    }
                    rest => (None, None, rest),
                };
                let subject = self.pipeline(rest).map_err(invalid)?;
                let (body, otherwise) = self.body_and_else(action)?;
                Ok(Node::Range {
                    key,
                    value,
                    subject,
                    body,
                    otherwise,
                })
            }
            [
                Token::Variable(name, fields),
                sign @ (Token::Declare | Token::Assign),
                rest @ ..,
            ] if fields.is_empty() && !name.is_empty() => {
                let (name, value) = (name.clone(), self.pipeline(rest).map_err(invalid)?);
                let is_new = *sign == Token::Declare;
                Ok(if is_new {
                    Node::Declare { name, value }
                } else {
                    Node::Assign { name, value }
                })
            }
            [Token::Name(name), ..]
                if ["define", "template", "block", "break", "continue"]
                    .contains(&name.as_str()) =>
            {
                Err(invalid(SyntaxError::UnsupportedKeyword(name.clone())))
            }
            tokens => self.pipeline(tokens).map(Node::Print).map_err(invalid),
        }
    }

    fn if_chain(&mut self, action: &str, condition: &[Token]) -> Result<Node, ParseError> {
        let mut arms = Vec::new();
        let mut condition = self
            .pipeline(condition)
            .map_err(|reason| invalid_action_error(action, reason))?;
        loop {
            let (body, end) = self.block()?;
            arms.push((condition, body));
            match end {
                BlockEnd::EndOfInput => return Err(missing_end_error(action)),
                BlockEnd::End => {
                    return Ok(Node::If {
                        arms,
                        otherwise: Vec::new(),
                    });
                }
                BlockEnd::Else(tokens) => match tokens.as_slice() {
                    [] => break,
                    [Token::Name(name), rest @ ..] if name == "if" => {
                        condition = self
                            .pipeline(rest)
                            .map_err(|reason| invalid_action_error(action, reason))?;
                    }
                    _ => return Err(invalid_action_error(action, SyntaxError::InvalidElse)),
                },
            }
        }
        let (otherwise, end) = self.block()?;
        match end {
            BlockEnd::End => Ok(Node::If { arms, otherwise }),
            _ => Err(missing_end_error(action)),
        }
    }

    fn body_and_else(&mut self, action: &str) -> Result<(Vec<Node>, Vec<Node>), ParseError> {
        let (body, end) = self.block()?;
        match end {
            BlockEnd::End => return Ok((body, Vec::new())),
            BlockEnd::Else(tokens) if tokens.is_empty() => {}
            _ => return Err(missing_end_error(action)),
        }
        match self.block()? {
            (otherwise, BlockEnd::End) => Ok((body, otherwise)),
            _ => Err(missing_end_error(action)),
        }
    }

    fn pipeline(&self, tokens: &[Token]) -> Result<Pipeline, SyntaxError> {
        let mut tokens = tokens.iter();
        let pipeline = self.pipeline_until_close(&mut tokens, 0)?.0;
        Ok(pipeline)
    }

    /// Parses a pipeline up to the end of the tokens or its closing parenthesis. Also returns the
    /// field path that follows the parenthesis.
    fn pipeline_until_close(
        &self,
        tokens: &mut std::slice::Iter<'_, Token>,
        depth: usize,
    ) -> Result<(Pipeline, Vec<String>), SyntaxError> {
        if depth > MAX_DEPTH {
            return Err(SyntaxError::TooDeep);
        }
        let (mut calls, mut terms, mut trailing_fields) = (Vec::new(), Vec::new(), Vec::new());
        let mut closed = depth == 0;
        for_each_token(tokens, |tokens, token| {
            match token {
                Token::Pipe => calls.push(self.call(std::mem::take(&mut terms))?),
                Token::OpenParen => {
                    let (inner, names) = self.pipeline_until_close(tokens, depth + 1)?;
                    terms.push(Term::Parenthesized(inner, names));
                }
                Token::CloseParen(_) if depth == 0 => return Err(SyntaxError::UnmatchedCloseParen),
                Token::CloseParen(names) => {
                    (closed, trailing_fields) = (true, names.clone());
                    return Ok(false);
                }
                Token::Field(names) => terms.push(Term::Field(names.clone())),
                Token::Variable(name, names) => {
                    terms.push(Term::Variable(name.clone(), names.clone()))
                }
                Token::Literal(value) => terms.push(Term::Literal(value.clone())),
                Token::Name(name)
                    if functions::is_builtin(name)
                        || self.extra_functions.contains(&name.as_str()) =>
                {
                    terms.push(Term::Function(name.clone()));
                }
                Token::Name(name) => return Err(SyntaxError::UnknownFunction(name.clone())),
                Token::Declare | Token::Assign | Token::Comma => {
                    return Err(SyntaxError::MisplacedAssignment);
                }
            }
            Ok(true)
        })?;
        if !closed {
            return Err(SyntaxError::UnmatchedOpenParen);
        }
        calls.push(self.call(terms)?);
        let pipes_into_non_function = calls
            .iter()
            .skip(1)
            .any(|call| !matches!(call.head, Term::Function(_)));
        if pipes_into_non_function {
            return Err(SyntaxError::PipeIntoValue);
        }
        Ok((Pipeline(calls), trailing_fields))
    }

    fn call(&self, mut terms: Vec<Term>) -> Result<Call, SyntaxError> {
        if terms.is_empty() {
            return Err(SyntaxError::Empty);
        }
        let head = terms.remove(0);
        let takes_args = match &head {
            Term::Function(_) => true,
            // `.Label` is the only method in Docker's templates that takes an argument.
            Term::Field(names) | Term::Variable(_, names) => {
                names.last().is_some_and(|name| name == "Label")
            }
            Term::Literal(_) | Term::Parenthesized(..) => false,
        };
        if !terms.is_empty() && !takes_args {
            return Err(SyntaxError::ArgumentsAfterValue);
        }
        Ok(Call { head, args: terms })
    }
}

/// Calls `visit` for each token until it returns false. `visit` may consume more tokens itself.
fn for_each_token<'t>(
    tokens: &mut std::slice::Iter<'t, Token>,
    mut visit: impl FnMut(&mut std::slice::Iter<'t, Token>, &Token) -> Result<bool, SyntaxError>,
) -> Result<(), SyntaxError> {
    while let Some(token) = tokens.next() {
        if !visit(tokens, token)? {
            break;
        }
    }
    Ok(())
}

fn invalid_action_error(action: &str, reason: SyntaxError) -> ParseError {
    ParseError::InvalidAction {
        action: lexer::excerpt(action),
        reason,
    }
}

fn missing_end_error(action: &str) -> ParseError {
    ParseError::MissingEnd(lexer::excerpt(action))
}
