//! The rules of a route, in the form in which its requests use them.

use super::users::UserList;
use bytes::Bytes;
use hyper::Uri;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use peer_model::https::url_path::lenient_path;
use peer_model::secrets::ObjectKind;
use peer_model::spec::{Route, RouteFile};
use peer_routing::FileContent;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// The secrets and configs of all rules.
#[derive(Default)]
pub struct ActiveFiles {
    pub contents: Arc<BTreeMap<RouteFile, FileContent>>,
    pub users: BTreeMap<RouteFile, Arc<UserList>>,
}

impl ActiveFiles {
    /// Returns the files with these `contents`. An unchanged secret keeps its accepted passwords.
    pub fn updated(&self, contents: &Arc<BTreeMap<RouteFile, FileContent>>) -> Self {
        let mut users = BTreeMap::new();

        for (file, content) in contents
            .iter()
            .filter(|(it, _)| it.kind == ObjectKind::Secret)
        {
            let list = match self.users.get(file) {
                Some(list) if self.contents.get(file) == Some(content) => list.clone(),
                _ => Arc::new(UserList::new(&content.0)),
            };
            users.insert(file.clone(), list);
        }

        Self {
            contents: contents.clone(),
            users,
        }
    }
}

/// What the layers need besides a route's [`peer_model::spec::RouteRules`].
pub struct ActiveRules {
    /// For a guarded route, its [`lenient_path`].
    pub guarded_path: Option<Vec<u8>>,
    /// Identifies the route's host, path and rate in the rate limiter.
    pub rate_key: u64,
    /// The users of `basic-auth`, if this node has them.
    pub users: Option<Arc<UserList>>,
    /// The path of `forward-auth`.
    pub auth_uri: Option<Uri>,
    /// The values of `auth-header`.
    pub auth_headers: Vec<HeaderName>,
    /// The content of `error-page`, if this node has it.
    pub error_page: Option<Bytes>,
    /// The values of `header`.
    pub headers: HeaderMap,
}

impl ActiveRules {
    pub fn new(route: &Route, files: &ActiveFiles) -> Self {
        let rules = &route.rules;

        let mut headers = HeaderMap::new();
        for header in &rules.headers {
            if let Ok(name) = HeaderName::try_from(&header.name)
                && let Ok(value) = HeaderValue::try_from(&header.value)
            {
                headers.append(name, value);
            }
        }

        let mut hasher = DefaultHasher::new();
        (&route.host, &route.path, rules.rate_limit).hash(&mut hasher);

        let page = rules.page_file().and_then(|it| files.contents.get(&it));
        Self {
            guarded_path: lenient_path(&route.path).filter(|_| rules.is_guarded()),
            rate_key: hasher.finish(),
            users: rules
                .user_file()
                .and_then(|it| files.users.get(&it))
                .cloned(),
            auth_uri: rules
                .forward_auth
                .as_ref()
                .and_then(|it| it.path.parse().ok()),
            auth_headers: Vec::from_iter(rules.auth_headers.iter().flat_map(HeaderName::try_from)),
            error_page: page.map(|content| Bytes::from_owner(content.0.clone())),
            headers,
        }
    }
}
