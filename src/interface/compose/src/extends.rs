//! The `extends` key, with which a service inherits from another service in the same or another
//! file.

use crate::build::is_url;
use crate::context::{Context, LoadReport};
use crate::document::ComposeFile;
use crate::error::{ComposeError, ExtendsError};
use crate::field::Field;
use crate::overrides::merge;
use crate::paths::rebase;
use crate::shape::normalize;
use crate::unset;
use crate::yaml::Document;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Maximum length of an `extends` chain. This also stops cycles.
const MAX_DEPTH: usize = 32;

/// Replaces each service of `document` that has `extends` with the merged definition. `file` is the
/// location of the document.
pub fn resolve(
    document: &mut Document,
    file: &Path,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    let mut resolver = Resolver {
        context,
        report,
        base_files: BTreeMap::new(),
    };
    let source = Source {
        document,
        file,
        dir: context.dir,
    };

    let mut resolved = Vec::new();
    for (name, service) in document.value["services"].as_object().into_iter().flatten() {
        if service.get("extends").is_some() {
            resolved.push((name.clone(), resolver.service(&source, name, 0)?));
        }
    }

    for (name, service) in resolved {
        document.value["services"][name] = service;
    }
    Ok(())
}

/// A document that defines services.
struct Source<'a> {
    document: &'a Document,
    file: &'a Path,
    /// The folder at which the document's relative paths start.
    dir: &'a Path,
}

struct Resolver<'a> {
    context: &'a Context<'a>,
    report: &'a mut LoadReport,
    /// The other files that were read already.
    base_files: BTreeMap<PathBuf, Rc<Document>>,
}

impl Resolver<'_> {
    /// Returns the service `name` of `source`, merged with the services that it extends. `depth` is
    /// the number of `extends` keys that led to it.
    fn service(
        &mut self,
        source: &Source<'_>,
        name: &str,
        depth: usize,
    ) -> Result<Value, ComposeError> {
        let fail = |error| ComposeError::Extends {
            file: source.file.to_owned(),
            service: name.to_owned(),
            error,
        };
        let path = ["services", name];

        let mut service = source.document.value["services"][name].clone();
        normalize(&mut service, &path, self.context.dialect);

        let extends = service
            .as_object_mut()
            .and_then(|keys| keys.remove("extends"));
        let Some(extends) = extends else {
            return Ok(service);
        };
        if depth >= MAX_DEPTH {
            return Err(fail(ExtendsError::TooDeep(MAX_DEPTH)));
        }

        // The value is either `{service: NAME, file: FILE}` or only the name.
        let Some(base_name) = extends["service"].as_str().or(extends.as_str()) else {
            return Err(fail(ExtendsError::MissingService));
        };
        unset::check(&Field::new(format!("services.{name}.extends"), &extends))?;

        let mut base = match extends["file"].as_str() {
            None => self.base(source, base_name, depth, &fail)?,
            Some(written) if is_url(written) => return Err(fail(ExtendsError::Remote)),
            Some(written) => {
                let written = self.context.expand_home(written);
                let file = crate::clean(&source.dir.join(&written));
                let document = self.base_file(&file, &fail)?;
                let other = Source {
                    document: &document,
                    file: &file,
                    dir: file.parent().unwrap_or(&file),
                };

                let mut base = self.base(&other, base_name, depth, &fail)?;
                // The relative paths of the base must still start at its own file.
                rebase(&mut base, &path, written.parent().unwrap_or(&written));
                base
            }
        };

        let tags = &source.document.tags;
        merge(&mut base, service, &path, tags, self.context.dialect);

        self.report.count_copy(&base)?;
        Ok(base)
    }

    /// Like [`Self::service`] for a service that another one extends, but fails if it is missing.
    fn base(
        &mut self,
        source: &Source<'_>,
        name: &str,
        depth: usize,
        fail: &dyn Fn(ExtendsError) -> ComposeError,
    ) -> Result<Value, ComposeError> {
        if source.document.value["services"].get(name).is_none() {
            return Err(fail(ExtendsError::UndefinedService(name.to_owned())));
        }
        self.service(source, name, depth + 1)
    }

    /// Returns the documents of `file`, merged into one.
    fn base_file(
        &mut self,
        file: &Path,
        fail: &dyn Fn(ExtendsError) -> ComposeError,
    ) -> Result<Rc<Document>, ComposeError> {
        if let Some(document) = self.base_files.get(file) {
            return Ok(Rc::clone(document));
        }

        let dialect = self.context.dialect;
        let unreadable = |error| fail(ExtendsError::Read(error));
        let text = self.context.files.text(file).map_err(unreadable)?;
        let documents = ComposeFile::parse(file, &text, dialect, self.report)?
            .interpolate(self.context, self.report)?;

        let mut value = json!({});
        let mut tags = Vec::new();
        for mut document in documents {
            normalize(&mut document.value, &[], dialect);
            merge(&mut value, document.value, &[], &document.tags, dialect);
            tags = document.tags;
        }

        let document = Rc::new(Document { value, tags });
        self.base_files
            .insert(file.to_owned(), Rc::clone(&document));
        Ok(document)
    }
}
