//! A manifest in the form in which the cluster stores it, and the requests that submit it.
//!
//! The contents of secrets and configs are apart from the manifest, because they are deleted when
//! the release ends. The manifest keeps their digests.

use crate::state::io::{Request, RequestError, StackError};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{Manifest, ManifestObject, ManifestService, WriteScope};
use peer_model::limits::{MAX_RELEASE_BYTES, MAX_STACK_OBJECTS, MAX_STACK_SERVICES};
use peer_model::stacks::{
    PartId, PlainPart, ReleaseId, Section, StackAction, StackRequest, Submission,
};
use peer_model::wire::codec;
use serde_bytes::ByteBuf;

/// The size of a part. A submission has up to two, which leaves room for the release's record.
const PART_BYTES: usize = 512 * 1024;

/// The input of a release.
#[derive(Default)]
pub struct Draft {
    /// The manifest, without the contents of secrets and configs.
    pub manifest: Manifest,
    /// The content of each of the manifest's objects. It is empty for one that names a version, and
    /// for an external one.
    pub(super) contents: Vec<ByteBuf>,
}

impl Draft {
    /// Separates the contents from a client's manifest. Fails if the stack exceeds a limit.
    pub fn new(mut manifest: Manifest) -> Result<Self, RequestError> {
        check_counts(&manifest)?;

        set_aside_untouched(&mut manifest);

        let mut contents = Vec::new();
        for object in &mut manifest.objects {
            contents.push(ByteBuf::from(take_content(object)?));
        }
        Ok(Self { manifest, contents })
    }

    /// Returns the requests that submit this draft. Each must succeed before the next is sent.
    pub fn requests(
        &self,
        stack: &str,
        submission: Submission,
    ) -> Result<Vec<Request>, RequestError> {
        let manifest = serde_json::json!(self.manifest).to_string().into_bytes();
        let contents = codec::encode(&self.contents);
        check_size(manifest.len() + contents.len())?;

        let mut parts = split_section(submission.id, Section::Manifest, &manifest);
        parts.extend(split_section(submission.id, Section::Contents, &contents));

        // Each section has at least one part, so a small release is a single request.
        let part_count = parts.len() as u32;
        let last_parts = parts.split_off(parts.len() - 2);

        let mut actions = Vec::from_iter(parts.into_iter().map(StackAction::Upload));
        actions.push(StackAction::Submit {
            submission,
            parts: last_parts,
            part_count,
        });

        let request = |action| {
            let stack = stack.to_owned();
            StackRequest { stack, action }.into()
        };
        Ok(actions.into_iter().map(request).collect())
    }

    /// Reverses the encoding of [`Self::requests`].
    pub(super) fn decode(manifest: &[u8], contents: &[u8]) -> Result<Self, RequestError> {
        check_size(manifest.len() + contents.len())?;

        let manifest = decode_manifest(manifest)?;
        let contents: Vec<ByteBuf> =
            codec::decode(contents, MAX_RELEASE_BYTES).map_err(|_| StackError::Incomplete)?;
        if contents.len() != manifest.objects.len() {
            return Err(StackError::Incomplete.into());
        }

        check_counts(&manifest)?;
        Ok(Self { manifest, contents })
    }
}

/// Returns the parts in which a section of a release is stored.
pub(super) fn split_section(release: ReleaseId, section: Section, bytes: &[u8]) -> Vec<PlainPart> {
    let mut parts = Vec::new();
    for (index, chunk) in (0..).zip(bytes.chunks(PART_BYTES)) {
        let id = PartId {
            release,
            section,
            index,
        };
        let bytes = chunk.to_vec();
        parts.push(PlainPart { id, bytes });
    }
    parts
}

pub(super) fn decode_manifest(bytes: &[u8]) -> Result<Manifest, StackError> {
    serde_json::from_slice(bytes).map_err(|_| StackError::Incomplete)
}

/// Takes the services that the release does not write out of its sight. It checks, awaits and prunes
/// none of them, and only later releases need their specs.
fn set_aside_untouched(manifest: &mut Manifest) {
    let services = std::mem::take(&mut manifest.services).into_iter();
    let is_untouched = |service: &ManifestService| service.scope == WriteScope::Nothing;
    (manifest.untouched_services, manifest.services) = services.partition(is_untouched);

    for service in &manifest.untouched_services {
        manifest.disabled_services.insert(service.name().to_owned());
    }
}

/// Removes and returns the content of an object, and leaves its digest.
fn take_content(object: &mut ManifestObject) -> Result<Vec<u8>, RequestError> {
    let Some(spec) = &mut object.spec else {
        return Ok(Vec::new());
    };
    if spec.data.is_none() && !object.version.is_empty() {
        return Ok(Vec::new());
    }

    let content = STANDARD
        .decode(spec.data.take().unwrap_or_default())
        .map_err(|error| RequestError::invalid_field("Data", format!("not base64: {error}")))?;
    let template_driver = spec.templating.as_ref().and_then(|it| it.name.as_deref());

    object.digest = content_digest(&content, template_driver);
    object.version.clear();
    Ok(content)
}

/// Returns a text that identifies what a task reads from a secret or config.
pub(super) fn content_digest(content: &[u8], template_driver: Option<&str>) -> String {
    let driver = template_driver.unwrap_or_default().as_bytes();
    STANDARD.encode(peer_crypto::digest(&[driver, &[0], content]))
}

fn check_counts(manifest: &Manifest) -> Result<(), StackError> {
    let services = manifest.services.len();
    if services > MAX_STACK_SERVICES {
        return Err(StackError::TooManyServices(services));
    }

    let objects = manifest.objects.len() + manifest.networks.len();
    if objects > MAX_STACK_OBJECTS {
        return Err(StackError::TooManyObjects(objects));
    }
    Ok(())
}

fn check_size(bytes: usize) -> Result<(), StackError> {
    if bytes > MAX_RELEASE_BYTES {
        return Err(StackError::TooLarge(bytes));
    }
    Ok(())
}
