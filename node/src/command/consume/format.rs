//! The format strings of `kauri consume --format`, which are kcat's, and `%d` for a readable time.
//!
//! Invariant: a mistake in a format is found when it is parsed, so printing cannot fail.

use kauri_client::Record;

use crate::command::time;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Format(Vec<Piece>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Piece {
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
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        const FIELDS: &str = "% must be followed by one of s S R k K h t p o T d %; --help explains them";
        const ESCAPES: &str = "\\ must be followed by one of n r t \\, or by x and two hexadecimal digits";
        let (mut pieces, mut bytes) = (Vec::new(), text.bytes());
        while let Some(byte) = bytes.next() {
            pieces.push(match byte {
                b'%' => match bytes.next().ok_or(FIELDS)? {
                    b's' => Piece::Value,
                    b'S' => Piece::ValueLength,
                    b'R' => Piece::BinaryValueLength,
                    b'k' => Piece::Key,
                    b'K' => Piece::KeyLength,
                    b'h' => Piece::Headers,
                    b't' => Piece::Topic,
                    b'p' => Piece::Partition,
                    b'o' => Piece::Offset,
                    b'T' => Piece::Timestamp,
                    b'd' => Piece::Date,
                    b'%' => Piece::Byte(b'%'),
                    _ => return Err(FIELDS),
                },
                b'\\' => Piece::Byte(match bytes.next().ok_or(ESCAPES)? {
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
                byte => Piece::Byte(byte),
            });
        }
        Ok(Self(pieces))
    }

    pub(super) fn print(&self, record: &Record, out: &mut Vec<u8>) {
        // The protocol keeps a length below 2^31.
        let length = |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| bytes.len() as i32);
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        for piece in &self.0 {
            match *piece {
                Piece::Byte(byte) => out.push(byte),
                Piece::Value => out.extend_from_slice(value.unwrap_or_default()),
                Piece::ValueLength => out.extend(length(value).to_string().bytes()),
                Piece::BinaryValueLength => out.extend(length(value).to_be_bytes()),
                Piece::Key => out.extend_from_slice(key.unwrap_or_default()),
                Piece::KeyLength => out.extend(length(key).to_string().bytes()),
                Piece::Headers => {
                    for (position, header) in record.headers.iter().enumerate() {
                        out.extend((position > 0).then_some(b','));
                        out.extend_from_slice(&header.key);
                        out.push(b'=');
                        out.extend_from_slice(header.value.as_deref().unwrap_or(b"NULL"));
                    }
                }
                Piece::Topic => out.extend(record.topic.bytes()),
                Piece::Partition => out.extend(record.partition.to_string().bytes()),
                Piece::Offset => out.extend(record.offset.to_string().bytes()),
                Piece::Timestamp => out.extend(record.timestamp.to_string().bytes()),
                Piece::Date => out.extend(time::date(record.timestamp).bytes()),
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
