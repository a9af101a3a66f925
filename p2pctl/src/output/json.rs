//! Re-indents JSON text without parsing its values, so that field order and the digits of numbers stay as in the response.

use serde::de::IgnoredAny;

const STEP: &str = "  ";

/// Escapes the control characters that JSON allows in strings, because terminals obey them.
pub(crate) fn without_controls(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            '\u{7f}'..='\u{9f}' => escaped.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Puts each field and element of `text` on its own line, indented by two spaces per level. Returns text that is not JSON
/// unchanged.
pub(crate) fn pretty(text: &str) -> String {
    if serde_json::from_str::<IgnoredAny>(text).is_err() {
        return text.to_owned();
    }
    let mut out = String::with_capacity(text.len() * 2);
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut escaped = false;
    let mut chars = text.chars().peekable();
    let newline = |out: &mut String, depth: usize| {
        out.push('\n');
        out.extend(std::iter::repeat_n(STEP, depth));
    };
    while let Some(c) = chars.next() {
        if in_string {
            out.push(c);
            in_string = escaped || c != '"';
            escaped = c == '\\' && !escaped;
            continue;
        }
        match c {
            ' ' | '\n' | '\r' | '\t' => {}
            '{' | '[' => {
                out.push(c);
                while chars.next_if(char::is_ascii_whitespace).is_some() {}
                match chars.next_if(|next| matches!(next, '}' | ']')) {
                    Some(end) => out.push(end),
                    None => {
                        depth += 1;
                        newline(&mut out, depth);
                    }
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                newline(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                newline(&mut out, depth);
            }
            ':' => out.push_str(": "),
            '"' => {
                in_string = true;
                out.push(c);
            }
            other => out.push(other),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::pretty;

    #[test]
    fn order_numbers_and_strings_survive() {
        let text = r#"{"z":18446744073709551616.50,"a":[1,{"b":"{\"x\": [1,2]}\\"}],"e":{},"f":[ ]}"#;
        let expected = r#"{
  "z": 18446744073709551616.50,
  "a": [
    1,
    {
      "b": "{\"x\": [1,2]}\\"
    }
  ],
  "e": {},
  "f": []
}"#;
        assert_eq!(pretty(text), expected);
        assert_eq!(pretty(expected), expected);
    }

    #[test]
    fn text_that_is_not_json_stays_unchanged() {
        assert_eq!(pretty("not json {"), "not json {");
    }
}
