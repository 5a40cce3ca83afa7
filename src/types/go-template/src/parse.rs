//! Template parser. It builds the syntax tree from the lexer's segments and tokens.
//!
//! An *action* is the text inside `{{...}}`. A *pipeline* is a list of *calls* that `|` separates,
//! and a call is a list of *terms*. The parameter `action` is only for error messages.

use super::lexer::{self, Segment, Token};
use super::{
    Block, Call, IfArm, MAX_DEPTH, Node, ParseError, Pipeline, SyntaxError, Template, Term,
    functions,
};

/// The keywords of Go's templates that this crate does not implement.
const UNSUPPORTED_KEYWORDS: [&str; 5] = ["define", "template", "block", "break", "continue"];

/// Parses `text`. `extra_functions` lists the allowed functions in addition to the built-in ones.
pub fn parse_template(text: &str, extra_functions: &[&str]) -> Result<Template, ParseError> {
    let segments = lexer::split_segments(text)?;
    let mut parser = Parser {
        segments: segments.into_iter(),
        extra_functions,
        depth: 0,
    };

    let (body, end) = parser.body()?;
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
    /// The number of bodies that are being parsed, including that of the whole template.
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
    /// Parses nodes up to the next `{{end}}` or `{{else}}` of this level, or to the end of the
    /// text.
    fn body(&mut self) -> Result<(Vec<Node>, BlockEnd), ParseError> {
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

    /// Parses the `tokens` of `action`. If it opens a block, this also parses the whole block.
    fn node(&mut self, action: &str, tokens: &[Token]) -> Result<Node, ParseError> {
        if let [Token::Name(name), rest @ ..] = tokens {
            match name.as_str() {
                "if" => return self.if_chain(action, rest),
                "with" => return self.block(action, rest).map(Node::With),
                "range" => return self.range(action, rest),
                keyword if UNSUPPORTED_KEYWORDS.contains(&keyword) => {
                    let reason = SyntaxError::UnsupportedKeyword(name.clone());
                    return Err(invalid_action_error(action, reason));
                }
                _ => {}
            }
        }

        if let [variable, sign @ (Token::Declare | Token::Assign), rest @ ..] = tokens
            && let Some(name) = plain_variable(variable)
            && !name.is_empty()
        {
            let value = self.pipeline(action, rest)?;
            return Ok(match sign {
                Token::Declare => Node::Declare { name, value },
                _ => Node::Assign { name, value },
            });
        }

        self.pipeline(action, tokens).map(Node::Print)
    }

    /// Parses an `if` with its `else if` and `else` branches, up to its `{{end}}`.
    fn if_chain(&mut self, action: &str, condition: &[Token]) -> Result<Node, ParseError> {
        let mut arms = Vec::new();
        let mut condition = self.pipeline(action, condition)?;

        let otherwise = loop {
            let (body, end) = self.body()?;
            arms.push(IfArm { condition, body });

            let after_else = match end {
                BlockEnd::EndOfInput => return Err(missing_end_error(action)),
                BlockEnd::End => break Vec::new(),
                BlockEnd::Else(tokens) => tokens,
            };
            match after_else.as_slice() {
                [] => break self.else_body(action)?,
                [Token::Name(name), rest @ ..] if name == "if" => {
                    condition = self.pipeline(action, rest)?;
                }
                _ => return Err(invalid_action_error(action, SyntaxError::InvalidElse)),
            }
        };

        Ok(Node::If { arms, otherwise })
    }

    /// Parses a `range` up to its `{{end}}`. `tokens` follow the keyword.
    fn range(&mut self, action: &str, tokens: &[Token]) -> Result<Node, ParseError> {
        let mut key = None;
        let mut value = None;
        let mut subject = tokens;

        if let [first, Token::Comma, second, Token::Declare, rest @ ..] = tokens
            && let Some(first) = plain_variable(first)
            && let Some(second) = plain_variable(second)
        {
            key = Some(first);
            value = Some(second);
            subject = rest;
        } else if let [only, Token::Declare, rest @ ..] = tokens
            && let Some(only) = plain_variable(only)
        {
            value = Some(only);
            subject = rest;
        }

        let block = self.block(action, subject)?;
        Ok(Node::Range { key, value, block })
    }

    /// Parses the subject and the branches of a `with` or a `range`, up to its `{{end}}`.
    fn block(&mut self, action: &str, subject: &[Token]) -> Result<Block, ParseError> {
        let subject = self.pipeline(action, subject)?;

        let (body, end) = self.body()?;
        let otherwise = match end {
            BlockEnd::End => Vec::new(),
            BlockEnd::Else(tokens) if tokens.is_empty() => self.else_body(action)?,
            _ => return Err(missing_end_error(action)),
        };

        Ok(Block {
            subject,
            body,
            otherwise,
        })
    }

    /// Parses the nodes between a plain `{{else}}` and its `{{end}}`.
    fn else_body(&mut self, action: &str) -> Result<Vec<Node>, ParseError> {
        match self.body()? {
            (body, BlockEnd::End) => Ok(body),
            _ => Err(missing_end_error(action)),
        }
    }

    /// Parses all of `tokens` as a pipeline. An error quotes `action`.
    fn pipeline(&self, action: &str, tokens: &[Token]) -> Result<Pipeline, ParseError> {
        match self.pipeline_until_close(&mut tokens.iter(), 0) {
            Ok((pipeline, _)) => Ok(pipeline),
            Err(reason) => Err(invalid_action_error(action, reason)),
        }
    }

    /// Parses a pipeline up to the end of the tokens or its closing parenthesis. Also returns the
    /// field path that follows the parenthesis. `depth` is the number of open parentheses.
    fn pipeline_until_close(
        &self,
        tokens: &mut std::slice::Iter<'_, Token>,
        depth: usize,
    ) -> Result<(Pipeline, Vec<String>), SyntaxError> {
        if depth > MAX_DEPTH {
            return Err(SyntaxError::TooDeep);
        }

        let mut calls = Vec::new();
        let mut terms = Vec::new();
        let trailing_fields = loop {
            let Some(token) = tokens.next() else {
                if depth > 0 {
                    return Err(SyntaxError::UnmatchedOpenParen);
                }
                break Vec::new();
            };

            match token {
                Token::Pipe => calls.push(self.call(std::mem::take(&mut terms))?),
                Token::OpenParen => {
                    let (inner, names) = self.pipeline_until_close(tokens, depth + 1)?;
                    terms.push(Term::Parenthesized(inner, names));
                }
                Token::CloseParen(_) if depth == 0 => return Err(SyntaxError::UnmatchedCloseParen),
                Token::CloseParen(names) => break names.clone(),
                Token::Field(names) => terms.push(Term::Field(names.clone())),
                Token::Variable(name, names) => {
                    terms.push(Term::Variable(name.clone(), names.clone()))
                }
                Token::Literal(value) => terms.push(Term::Literal(value.clone())),
                Token::Name(name) => terms.push(self.function(name)?),
                Token::Declare | Token::Assign | Token::Comma => {
                    return Err(SyntaxError::MisplacedAssignment);
                }
            }
        };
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

    fn function(&self, name: &str) -> Result<Term, SyntaxError> {
        if functions::is_builtin(name) || self.extra_functions.contains(&name) {
            Ok(Term::Function(name.to_owned()))
        } else {
            Err(SyntaxError::UnknownFunction(name.to_owned()))
        }
    }

    /// Builds a call from the terms of one stage of a pipeline.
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

/// Returns the name of a variable that has no field path.
fn plain_variable(token: &Token) -> Option<String> {
    match token {
        Token::Variable(name, fields) if fields.is_empty() => Some(name.clone()),
        _ => None,
    }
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
