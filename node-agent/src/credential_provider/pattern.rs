//! Matches images against patterns such as `*.dkr.ecr.*.amazonaws.com` or `registry.io:5000/team`.

/// An image or pattern, split into host, port and path.
struct Location<'a> {
    host: &'a str,
    port: &'a str,
    path: &'a str,
}

impl<'a> Location<'a> {
    fn of(text: &'a str) -> Self {
        let text = text.trim_start_matches("https://").trim_start_matches("http://");
        let (authority, path) = text.split_once('/').unwrap_or((text, ""));
        let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
        Self { host, port, path }
    }
}

/// The name of an image with its registry, and without tag and digest.
pub fn repository(image: &str) -> String {
    crate::cri::Reference::parse(image).map(|name| name.name()).unwrap_or_default()
}

/// Whether a [`repository`] matches `pattern`: each host label matches, the ports are equal, and the
/// pattern's path is a prefix.
pub fn matches(pattern: &str, repository: &str) -> bool {
    let (pattern, image) = (Location::of(pattern), Location::of(repository));
    let (globs, labels) = (pattern.host.split('.'), image.host.split('.'));
    globs.clone().count() == labels.clone().count()
        && globs.zip(labels).all(|(glob, label)| is_like(glob, label))
        && pattern.port == image.port
        && image.path.starts_with(pattern.path)
}

/// Matches one host label against a glob in which `*` matches any text. It does not backtrack, because
/// tenants choose both arguments.
fn is_like(glob: &str, label: &str) -> bool {
    let Some((prefix, rest)) = glob.split_once('*') else { return glob == label };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(between) = label.strip_prefix(prefix).and_then(|label| label.strip_suffix(suffix)) else {
        return false;
    };
    middle.split('*').try_fold(between, |left, part| left.split_once(part).map(|(_, after)| after)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_within_one_label() {
        for (pattern, image, expected) in [
            ("*.dkr.ecr.*.amazonaws.com", "12.dkr.ecr.eu-west-1.amazonaws.com/app:1", true),
            ("*.azurecr.io", "a.b.azurecr.io/app", false),
            ("*.azurecr.io", "a.azurecr.io.evil.com/app", false),
            ("app*.k8s.io", "apps.k8s.io/x", true),
            ("app*.k8s.io", "web.k8s.io/x", false),
            ("registry.io:5000/team", "registry.io:5000/team/app:1", true),
            ("registry.io:5000/team", "registry.io:5000/other/app", false),
            ("a*b*c*a.io", "acbca.io/x", true),
            ("a*b*c*a.io", "acba.io/x", false),
            ("a*a.io", "a.io/x", false),
            ("registry.io", "registry.io:5000/app", false),
            ("docker.io/library", "nginx:1", true),
        ] {
            assert_eq!(matches(pattern, &repository(image)), expected, "{pattern} {image}");
        }
    }
}
