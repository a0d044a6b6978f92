//! The user that a client's certificate names: its subject as Java prints it, mapped by Kafka's
//! ssl.principal.mapping.rules.
//!
//! Invariant: ACLs and rules that were written for Kafka match the same certificates here.

use std::str::FromStr;

use regex_lite::Regex;
use x509_cert::{
    attr::AttributeTypeAndValue,
    der::{Encode, Tag, Tagged},
    name::Name,
};

/// The attributes that have a name in RFC 2253.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Java's `X500Principal.getName()`. `None` if a text is not valid in its encoding.
pub(super) fn subject(name: &Name) -> Option<String> {
    let parts = name.iter_rdn().map(|part| Some(part.iter().map(attribute).collect::<Option<Vec<_>>>()?.join("+")));
    let mut parts = parts.collect::<Option<Vec<_>>>()?;
    parts.reverse();
    Some(parts.join(","))
}

fn attribute(attribute: &AttributeTypeAndValue) -> Option<String> {
    let (oid, bytes) = (attribute.oid.to_string(), attribute.value.value());
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == oid).map(|(_, keyword)| *keyword);
    let text = match attribute.value.tag() {
        _ if keyword.is_none() => None,
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => Some(str::from_utf8(bytes).ok()?.to_owned()),
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let (units, rest) = bytes.as_chunks();
            let units: Vec<u16> = units.iter().copied().map(u16::from_be_bytes).collect();
            Some(String::from_utf16(&units).ok().filter(|_| rest.is_empty())?)
        }
        _ => None,
    };
    let value = match text {
        Some(text) => escape(&text),
        None => attribute.value.to_der().ok()?.iter().fold("#".to_owned(), |hex, byte| format!("{hex}{byte:02x}")),
    };
    Some(format!("{}={value}", keyword.unwrap_or(&oid)))
}

fn escape(text: &str) -> String {
    let inner = text.len() - text.trim_start_matches([' ', '\r']).len()..text.trim_end_matches([' ', '\r']).len();
    let escaped = text.char_indices().map(|(position, character)| match character {
        '\0' => "\\00".to_owned(),
        _ if ",=+<>#;\"\\".contains(character) || !inner.contains(&position) => format!("\\{character}"),
        _ => character.to_string(),
    });
    escaped.collect()
}

/// Comma-separated rules (KIP-371): `DEFAULT`, or `RULE:pattern/replacement/` with an optional case `L` or `U`.
#[derive(Clone, Debug)]
pub struct MappingRules(Vec<Rule>);

#[derive(Clone, Debug)]
struct Rule {
    pattern: Regex,
    replacement: String,
    case: fn(&str) -> String,
}

impl Default for MappingRules {
    fn default() -> Self {
        "DEFAULT".parse().expect("DEFAULT is a valid mapping rule")
    }
}

impl FromStr for MappingRules {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let syntax = Regex::new(r"^\s*(?:DEFAULT|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|$)")
            .expect("the pattern of a mapping rule is a valid regex");
        let (mut rules, mut rest) = (Vec::new(), text);
        while rules.is_empty() || !rest.is_empty() {
            let found = syntax.captures(rest).ok_or(())?;
            let part = |number, default| found.get(number).map_or(default, |part| part.as_str());
            let pattern = Regex::new(part(1, "(?s).*")).and_then(|pattern| Regex::new(&format!("^(?:{pattern})$")));
            let case = match part(3, "") {
                "L" => str::to_lowercase,
                "U" => str::to_uppercase,
                _ => str::to_owned,
            };
            rules.push(Rule { pattern: pattern.map_err(drop)?, replacement: part(2, "$0").to_owned(), case });
            rest = &rest[found[0].len()..];
        }
        Ok(Self(rules))
    }
}

impl MappingRules {
    /// Maps a subject to a user by the first rule that matches all of it.
    pub(super) fn user(&self, subject: &str) -> Option<String> {
        let (rule, groups) = self.0.iter().find_map(|rule| Some((rule, rule.pattern.captures(subject)?)))?;
        let (mut user, mut characters) = (String::new(), rule.replacement.chars());
        while let Some(character) = characters.next() {
            match character {
                '\\' => user.extend(characters.next()),
                '$' => user.extend(groups.get(characters.next()?.to_digit(10)? as usize).map(|group| group.as_str())),
                _ => user.push(character),
            }
        }
        Some((rule.case)(&user))
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine, prelude::BASE64_STANDARD};
    use x509_cert::der::Decode;

    use super::*;

    #[test]
    fn subjects_are_printed_as_java_prints_them() {
        // `getEncoded()` and `getName()` of X500Principal in Java 17.
        let vectors = [
            (
                "MIGUMRcwFQYKCZImiZPyLGQBGRYHZXhhbXBsZTELMAkGA1UEBhMCREUxCzAJBgNVBAgTAkJXMQwwCgYDVQQHEwNVbG0xDTALBgNVBAkTBE1haW4xEzARBgNVBAoTCkFjbWUsIEluYy4xHzAMBgNVBAsTBVNhbGVzMA8GCgmSJomT8ixkAQETATcxDDAKBgNVBAMTA2JvYg==",
                r#"CN=bob,OU=Sales+UID=7,O=Acme\, Inc.,STREET=Main,L=Ulm,ST=BW,C=DE,DC=example"#,
            ),
            (
                "MDYxEDAOBgNVBAMMB0rDvHJnZW4xCzAJBgNVBAUTAjEyMRUwEwYJKoZIhvcNAQkBFgZiQHguaW8=",
                r#"1.2.840.113549.1.9.1=#16066240782e696f,2.5.4.5=#13023132,CN=Jürgen"#,
            ),
            ("MBgxFjAUBgNVBAMMDSBhPWIjYzsiPD5cKyA=", r#"CN=\ a\=b\#c\;\"\<\>\\\+\ "#),
            ("MBoxDDAKBgNVBAcMA2EAYjEKMAgGA1UECwIBBQ==", r"OU=#020105,L=a\00b"),
        ];
        for (der, printed) in vectors {
            assert_eq!(subject(&Name::from_der(&BASE64_STANDARD.decode(der).unwrap()).unwrap()).unwrap(), printed);
        }
    }

    #[test]
    fn the_first_rule_that_matches_the_whole_subject_names_the_user() {
        let rules: MappingRules = r"RULE:^CN=(.*?),OU=Service,.*$/$1_a\/b/, RULE:CN=([^,]*),O=X/$1/L".parse().unwrap();
        assert_eq!(rules.user("CN=Pay,OU=Service,O=X").unwrap(), "Pay_a/b");
        assert_eq!(rules.user("CN=Bob,O=X").unwrap(), "bob");
        assert_eq!(rules.user("CN=Bob,O=XY"), None);
        assert_eq!(MappingRules::default().user("CN=Bob,O=XY").unwrap(), "CN=Bob,O=XY");
        for malformed in ["", "RULE:a/b", "RULE:a)|(b/c/", "DEFAULT x"] {
            assert!(malformed.parse::<MappingRules>().is_err(), "{malformed}");
        }
    }
}
