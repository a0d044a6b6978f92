//! Aligns the columns of the tables that commands print.
//!
//! Invariant: a row is one line. Clients choose many of the names in it, so control characters are escaped.

use super::one_line;

/// Rows below a line of headings.
pub(super) fn table<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    columns(std::iter::once(head.map(str::to_owned)).chain(rows))
}

/// Rows without headings.
pub(super) fn columns<const N: usize>(rows: impl Iterator<Item = [impl AsRef<str>; N]>) -> String {
    let rows: Vec<[String; N]> = rows.map(|row| row.map(|cell| one_line(cell.as_ref()))).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    // `format!` panics on a width above 65535, which an escaped name can have.
    let padded = |(cell, width): (&String, usize)| cell.clone() + &" ".repeat(width + 2 - cell.chars().count());
    let line = |row: &[String; N]| row.iter().zip(widths).map(padded).collect::<String>().trim_end().to_owned() + "\n";
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_escaped_cells() {
        assert_eq!(columns([["größe", "1"], ["a\n", "22"]].into_iter()), "größe    1\na\\u000a  22\n");
        assert_eq!(columns([["\n".repeat(20_000)]].into_iter()).lines().count(), 1);
    }
}
