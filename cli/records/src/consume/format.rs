//! The format strings of `kauri consume --format`, which are kcat's, and `%d` for a readable time.
//!
//! Invariant: a mistake in a format is found when it is parsed, so printing cannot fail.

use kauri_client::Record;

use crate::text::date;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Format(Vec<Token>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token {
    Byte(u8),
    Value,
    ValueLength,
    BinaryValueLength,
    Key,
    KeyLength,
    Headers,
    Topic,
    Partition,
    Offset,
    Timestamp,
    Date,
}

impl Format {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const FIELDS: &str = "% must be followed by one of s S R k K h t p o T d %; --help explains them";
        const ESCAPES: &str = "\\ must be followed by one of n r t \\, or by x and two hexadecimal digits";
        let (mut tokens, mut bytes) = (Vec::new(), text.bytes());
        while let Some(byte) = bytes.next() {
            tokens.push(match byte {
                b'%' => match bytes.next().ok_or(FIELDS)? {
                    b's' => Token::Value,
                    b'S' => Token::ValueLength,
                    b'R' => Token::BinaryValueLength,
                    b'k' => Token::Key,
                    b'K' => Token::KeyLength,
                    b'h' => Token::Headers,
                    b't' => Token::Topic,
                    b'p' => Token::Partition,
                    b'o' => Token::Offset,
                    b'T' => Token::Timestamp,
                    b'd' => Token::Date,
                    b'%' => Token::Byte(b'%'),
                    _ => return Err(FIELDS),
                },
                b'\\' => Token::Byte(match bytes.next().ok_or(ESCAPES)? {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'\\' => b'\\',
                    b'x' => {
                        let mut digit = || bytes.next().and_then(|it| char::from(it).to_digit(16)).ok_or(ESCAPES);
                        (digit()? * 16 + digit()?) as u8
                    }
                    _ => return Err(ESCAPES),
                }),
                byte => Token::Byte(byte),
            });
        }
        Ok(Self(tokens))
    }

    pub(super) fn print(&self, record: &Record, out: &mut Vec<u8>) {
        // The protocol keeps a length below 2^31.
        let length = |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| bytes.len() as i32);
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        for token in &self.0 {
            match *token {
                Token::Byte(byte) => out.push(byte),
                Token::Value => out.extend_from_slice(value.unwrap_or_default()),
                Token::ValueLength => out.extend(length(value).to_string().bytes()),
                Token::BinaryValueLength => out.extend(length(value).to_be_bytes()),
                Token::Key => out.extend_from_slice(key.unwrap_or_default()),
                Token::KeyLength => out.extend(length(key).to_string().bytes()),
                Token::Headers => {
                    for (position, header) in record.headers.iter().enumerate() {
                        out.extend((position > 0).then_some(b','));
                        out.extend_from_slice(&header.key);
                        out.push(b'=');
                        out.extend_from_slice(header.value.as_deref().unwrap_or(b"NULL"));
                    }
                }
                Token::Topic => out.extend(record.topic.bytes()),
                Token::Partition => out.extend(record.partition.to_string().bytes()),
                Token::Offset => out.extend(record.offset.to_string().bytes()),
                Token::Timestamp => out.extend(record.timestamp.to_string().bytes()),
                Token::Date => out.extend(date(record.timestamp).bytes()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fields_and_escapes_are_refused() {
        for text in ["%", "%q", "%é", "\\", "\\q", "\\x4", "\\xg0"] {
            assert!(Format::parse(text).is_err(), "{text}");
        }
    }
}
