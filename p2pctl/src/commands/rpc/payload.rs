//! Requests from the command line, a file or stdin: JSON values, one after another.

use crate::error::Failure;
use p2p_types::text;
use serde_json::{Deserializer, value::RawValue};
use std::{
    cell::Cell,
    fs,
    io::{self, BufRead, BufReader, Cursor, Read},
    rc::Rc,
};

/// The largest accepted request, in bytes: the limit for gRPC messages.
const MAX_PAYLOAD_BYTES: usize = 4 * 1024 * 1024;

/// A reader that fails when a single value is too large.
struct LimitedReader<R> {
    reader: R,
    /// The bytes that the current value may still have. [`values`] resets this before each value.
    bytes_left: Rc<Cell<usize>>,
}

impl<R: BufRead> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes_left = self.bytes_left.get();
        if bytes_left == 0 {
            return Err(io::Error::other(format!("it is larger than {MAX_PAYLOAD_BYTES} bytes")));
        }
        let limit = buffer.len().min(bytes_left);
        let read = self.reader.read(&mut buffer[..limit])?;
        self.bytes_left.set(bytes_left - read);
        Ok(read)
    }
}

/// The JSON values in `arg`, `@FILE`, or `-` for stdin, read lazily.
pub(super) fn values(arg: &str) -> Result<Box<dyn Iterator<Item = Result<String, Failure>>>, Failure> {
    let (source_name, reader): (String, Box<dyn BufRead>) = match (arg, arg.strip_prefix('@')) {
        ("-", _) => ("stdin".to_owned(), Box::new(BufReader::new(text::reader(io::stdin())))),
        (_, Some(path)) => {
            let file = fs::File::open(path)
                .map_err(|error| Failure::usage(format!("cannot read the request from {path}: {error}")))?;
            (path.to_owned(), Box::new(BufReader::new(text::reader(file))))
        }
        (json, None) => ("the command line".to_owned(), Box::new(Cursor::new(json.to_owned()))),
    };
    let bytes_left = Rc::new(Cell::new(MAX_PAYLOAD_BYTES));
    let limited = LimitedReader { reader, bytes_left: bytes_left.clone() };
    let mut values = Deserializer::from_reader(limited).into_iter::<Box<RawValue>>();
    let mut ended = false;
    Ok(Box::new(std::iter::from_fn(move || {
        if ended {
            return None;
        }
        bytes_left.set(MAX_PAYLOAD_BYTES);
        let value = values.next()?;
        ended = value.is_err();
        Some(value.map(|json| json.get().to_owned()).map_err(|error| {
            let problem = if error.is_io() { "cannot be read" } else { "is not JSON" };
            Failure::usage(format!("the request from {source_name} {problem}: {error}"))
                .hint("Pass a quoted JSON object, as in '{\"message\": \"hello\"}', @FILE, or - for stdin")
        }))
    })))
}

/// The request for a method without client streaming.
pub(super) fn one(arg: &str) -> Result<String, Failure> {
    let mut values = values(arg)?;
    let first =
        values.next().unwrap_or_else(|| Err(Failure::usage("no request given. Pass {} for an empty one")))?;
    match values.next() {
        None => Ok(first),
        Some(Err(failure)) => Err(failure),
        Some(Ok(_)) => Err(Failure::usage("the method takes one request, but got more than one JSON value")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Exit;

    fn all(arg: &str) -> Result<Vec<String>, Failure> {
        values(arg)?.collect()
    }

    #[test]
    fn a_payload_comes_from_the_line_or_a_file_and_must_be_json() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("request.json");
        fs::write(&file, "{\"a\":1}\n{\"b\": [2]} {}").expect("written");
        let from_file = format!("@{}", file.display());
        assert_eq!(all(&from_file).expect("three"), ["{\"a\":1}", "{\"b\": [2]}", "{}"]);
        assert_eq!(one(" {} ").as_deref(), Ok("{}"));
        for bad in ["{a:1}", "", "@/no/such/file", "{} x", from_file.as_str()] {
            assert_eq!(one(bad).expect_err(bad).exit, Exit::Usage);
        }
    }

    #[test]
    fn a_value_without_end_is_cut_off() {
        let long = format!("\"{}\"", "x".repeat(MAX_PAYLOAD_BYTES));
        let failure = one(&long).expect_err("too large");
        assert!(failure.message.contains("larger than 4194304 bytes"), "{}", failure.message);
        // The limit is per value.
        let each = format!("\"{}\"", "x".repeat(MAX_PAYLOAD_BYTES / 2));
        assert_eq!(all(&format!("{each} {each} {each}")).expect("three").len(), 3);
    }
}
