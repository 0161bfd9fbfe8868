//! Parses `--auth-token`: a token type and comma-separated options, as in
//! `jwt,sign-method=RS256,priv-key=FILE`.

use std::collections::BTreeMap;
use std::path::Path;

use store::auth::jwt::Settings;
use store::{Error, TokenKind};

use super::refuse;

/// The default JWT lifetime in seconds. Matches etcd.
const TTL_S: u64 = 300;

/// Parses the flag value and reads the key files that it names.
pub fn parse(text: &str) -> Result<TokenKind, Error> {
    let wrong = |detail: String| refuse("auth-token", &detail);
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut settings = BTreeMap::new();
    for part in parts {
        let (name, value) =
            part.split_once('=').ok_or_else(|| wrong(format!("{part:?} is not NAME=VALUE")))?;
        if settings.insert(name, value).is_some() {
            return Err(wrong(format!("{name} is given twice")));
        }
    }
    let read = |name: &str, path: Option<&str>| {
        let read = path.filter(|path| !path.is_empty()).map(|path| {
            let content = std::fs::read(Path::new(path));
            content.map_err(|error| wrong(format!("{name}: {path}: {error}")))
        });
        read.transpose()
    };
    let kind = match kind {
        "" => TokenKind::Disabled,
        "simple" => TokenKind::Simple,
        "jwt" => {
            let ttl_s = match settings.remove("ttl") {
                None | Some("") => TTL_S,
                Some(ttl) => {
                    go_duration::parse_with_days(ttl).map_err(|error| wrong(error.to_string()))?.as_secs()
                }
            };
            let method = settings.remove("sign-method").unwrap_or_default();
            let mut jwt = Settings::new(method, None, ttl_s);
            match read("priv-key", settings.remove("priv-key"))?.map(String::from_utf8).transpose() {
                Ok(text) => jwt.private_pem = text,
                Err(binary) => jwt.secret = Some(binary.into_bytes()),
            }
            let public = read("pub-key", settings.remove("pub-key"))?;
            jwt.public_pem = public.map(|pem| String::from_utf8_lossy(&pem).into_owned());
            TokenKind::Jwt(jwt)
        }
        other => return Err(wrong(format!("{other:?} is neither simple nor jwt"))),
    };
    for unknown in settings.keys() {
        tracing::warn!(unknown, "--auth-token: unknown option");
    }
    Ok(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_of_token_is_read_as_etcd_writes_it() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("key");
        std::fs::write(&path, "secret").unwrap();
        assert_eq!(parse("simple").unwrap(), TokenKind::Simple);
        let jwt = |ttl_s| TokenKind::Jwt(Settings::new("HS256", Some("secret".to_owned()), ttl_s));
        let text = format!("jwt,sign-method=HS256,priv-key={}", path.display());
        assert_eq!(parse(&text).unwrap(), jwt(300));
        assert_eq!(parse(&format!("{text},ttl=10m")).unwrap(), jwt(600));
        assert_eq!(parse(&format!("{text},colour=red")).unwrap(), jwt(300), "as with etcd");
        std::fs::write(&path, b"\xff\0").unwrap();
        let TokenKind::Jwt(binary) = parse(&text).unwrap() else { panic!("not a JWT") };
        store::auth::jwt::Signer::new(&binary).unwrap();
        assert_eq!(binary.secret.unwrap(), b"\xff\0");
        for wrong in [
            "bolt".to_owned(),
            "jwt,sign-method".to_owned(),
            "jwt,priv-key=/does/not/exist".to_owned(),
            format!("{text},ttl=soon"),
            format!("{text},ttl=1m,ttl=2m"),
        ] {
            assert!(matches!(parse(&wrong), Err(Error::Options { option: "auth-token", .. })), "{wrong}");
        }
    }
}
