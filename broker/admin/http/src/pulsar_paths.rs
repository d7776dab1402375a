//! The paths of Apache Pulsar's admin API. A Pulsar path that Vela does not implement returns 501
//! rather than 404.

use axum::http::Method;
use std::sync::LazyLock;

/// A Pulsar API path split into segments, with its methods. A segment in braces matches anything.
struct PathPattern {
    segments: Vec<&'static str>,
    methods: Vec<&'static str>,
}

static PATHS: LazyLock<Vec<PathPattern>> = LazyLock::new(|| {
    let lines = include_str!("pulsar_paths.txt").lines();
    let lines = lines.filter(|line| !line.starts_with('#'));
    let path = |line: &'static str| {
        let (path, methods) = line.split_once(' ')?;
        Some(PathPattern {
            segments: path.split('/').collect(),
            methods: methods.split(',').collect(),
        })
    };
    lines.filter_map(path).collect()
});

impl PathPattern {
    fn matches(&self, path: &[&str]) -> bool {
        let fits = |(segment, given): (&&str, &&str)| segment.starts_with('{') || segment == given;
        self.segments.len() == path.len() && self.segments.iter().zip(path).all(fits)
    }
}

/// Returns whether Pulsar's API supports this method on this path.
pub(super) fn knows(method: &Method, path: &str) -> bool {
    let method = if *method == Method::HEAD {
        "GET"
    } else {
        method.as_str()
    };
    let path: Vec<&str> = path.split('/').collect();
    PATHS
        .iter()
        .any(|known| known.methods.contains(&method) && known.matches(&path))
}

/// Returns the methods that Pulsar's API supports on a path, or `None` if the API has no such path.
pub(super) fn methods(path: &str) -> Option<String> {
    let path: Vec<&str> = path.split('/').collect();
    let known = PATHS.iter().filter(|known| known.matches(&path));
    let methods: std::collections::BTreeSet<&str> = known
        .flat_map(|known| known.methods.iter().copied())
        .collect();
    let methods: Vec<&str> = methods.into_iter().collect();
    (!methods.is_empty()).then(|| methods.join(","))
}

#[cfg(test)]
pub(super) fn all() -> impl Iterator<Item = (String, &'static str)> {
    PATHS.iter().flat_map(|path| {
        let text = path.segments.join("/");
        path.methods
            .iter()
            .map(move |method| (text.clone(), *method))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_known_by_shape() {
        assert!(knows(&Method::GET, "/admin/v2/broker-stats/mbeans"));
        assert!(knows(&Method::HEAD, "/admin/v2/persistent/a/b/c/stats"));
        assert!(!knows(&Method::GET, "/admin/v2/persistent/a/b/c/stats/d"));
        assert!(!knows(&Method::PATCH, "/admin/v2/tenants/a"));
        assert!(!knows(&Method::GET, "/admin/v2/nosuchresource"));
        assert!(all().count() > 500);
    }
}
