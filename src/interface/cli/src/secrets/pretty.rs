//! The layout of `inspect --pretty` for secrets and configs.

use super::driver_name;
use crate::units::format_timestamp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use peer_api_types::Object;

fn pretty_labels(object: &Object) -> String {
    let mut lines = String::new();
    for (key, value) in object.spec.labels.iter().flatten() {
        if value.is_empty() {
            lines.push_str(&format!(" - {key}\n"));
        } else {
            lines.push_str(&format!(" - {key}={value}\n"));
        }
    }

    if lines.is_empty() {
        lines
    } else {
        format!("Labels:\n{lines}")
    }
}

pub(super) fn pretty_secret(secret: &Object, _: Timestamp) -> String {
    format!(
        "ID:              {}\n\
         Name:              {}\n\
         {}\
         Driver:            {}\n\
         Created at:        {}\n\
         Updated at:        {}\n",
        secret.id,
        secret.name(),
        pretty_labels(secret),
        driver_name(secret),
        format_timestamp(&secret.created_at),
        format_timestamp(&secret.updated_at),
    )
}

pub(super) fn pretty_config(config: &Object, _: Timestamp) -> String {
    let data = STANDARD
        .decode(config.spec.data.as_deref().unwrap_or_default())
        .unwrap_or_default();

    format!(
        "ID:\t\t\t{}\n\
         Name:\t\t\t{}\n\
         {}\
         Created at:            \t{}\n\
         Updated at:            \t{}\n\
         Data:\n{}\n",
        config.id,
        config.name(),
        pretty_labels(config),
        format_timestamp(&config.created_at),
        format_timestamp(&config.updated_at),
        String::from_utf8_lossy(&data),
    )
}
