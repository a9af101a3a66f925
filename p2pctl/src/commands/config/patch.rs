//! A change in the format of `diff -u`, with a single hunk, because an edit changes a single place.

/// Lines of context around a change.
const CONTEXT: usize = 3;

/// The change of the file `name` from `before` to `after`; empty if they are equal.
pub(super) fn unified(name: &str, before: &str, after: &str) -> String {
    if before == after {
        return String::new();
    }
    let old: Vec<&str> = before.split_inclusive('\n').collect();
    let new: Vec<&str> = after.split_inclusive('\n').collect();
    // The numbers of equal lines before and after the change.
    let head = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
    let from_the_end = old[head..].iter().rev().zip(new[head..].iter().rev());
    let tail = from_the_end.take_while(|(old, new)| old == new).count();

    let first = head.saturating_sub(CONTEXT);
    let above = &old[first..head];
    let removed = &old[head..old.len() - tail];
    let added = &new[head..new.len() - tail];
    let below = &old[old.len() - tail..][..tail.min(CONTEXT)];

    let old_range = range(first, above.len() + removed.len() + below.len());
    let new_range = range(first, above.len() + added.len() + below.len());
    let mut text = format!("--- {name}\n+++ {name}\n@@ -{old_range} +{new_range} @@\n");
    push_lines(&mut text, ' ', above);
    push_lines(&mut text, '-', removed);
    push_lines(&mut text, '+', added);
    push_lines(&mut text, ' ', below);
    text
}

/// The range of `count` lines from the index `first` on. As in diff, an empty range has the number of the line before it.
fn range(first: usize, count: usize) -> String {
    let number = if count == 0 { first } else { first + 1 };
    format!("{number},{count}")
}

fn push_lines(text: &mut String, mark: char, lines: &[&str]) {
    for line in lines {
        text.push(mark);
        text.push_str(line);
        if !line.ends_with('\n') {
            text.push_str("\n\\ No newline at end of file\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::unified;

    #[test]
    fn a_change_is_printed_with_its_context_lines() {
        let before = "1\n2\n3\n4\n5\n6\n7\n8\n9\n";
        assert_eq!(
            unified("f", before, &before.replace("5\n", "five\n")),
            "--- f\n+++ f\n@@ -2,7 +2,7 @@\n 2\n 3\n 4\n-5\n+five\n 6\n 7\n 8\n"
        );
        assert_eq!(unified("f", before, before), "");
        assert_eq!(unified("f", "", "a\n"), "--- f\n+++ f\n@@ -0,0 +1,1 @@\n+a\n");
        assert_eq!(unified("f", "a\n", ""), "--- f\n+++ f\n@@ -1,1 +0,0 @@\n-a\n");
    }

    #[test]
    fn a_missing_end_of_line_is_named() {
        assert_eq!(
            unified("f", "a", "a\nb"),
            "--- f\n+++ f\n@@ -1,1 +1,2 @@\n-a\n\\ No newline at end of file\n+a\n+b\n\\ No newline at end of file\n"
        );
    }
}
