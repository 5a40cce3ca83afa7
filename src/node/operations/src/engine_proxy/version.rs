//! Versions of the Docker Engine API.

/// The newest supported Docker API version.
pub const API_VERSION: ApiVersion = ApiVersion {
    major: 1,
    minor: 50,
};
/// The oldest supported Docker API version.
pub const MIN_API_VERSION: ApiVersion = ApiVersion {
    major: 1,
    minor: 24,
};
/// The API version of Docker 20.10, the oldest supported engine. It is advertised while the engine
/// has never responded. Docker 29.0 to 29.2 reject it, so a client that has negotiated it must
/// negotiate again to reach such an engine.
pub const FALLBACK_API_VERSION: ApiVersion = ApiVersion {
    major: 1,
    minor: 41,
};

/// A Docker API version, such as 1.47.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiVersion {
    /// The number before the dot.
    pub major: u32,
    /// The number after the dot.
    pub minor: u32,
}

impl ApiVersion {
    /// Parses `MAJOR.MINOR`.
    pub fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self {
            major: major.parse().ok()?,
            minor: minor.parse().ok()?,
        })
    }
}

impl std::fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}
