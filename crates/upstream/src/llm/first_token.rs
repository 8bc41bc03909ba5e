//! Finds the first token in the response of a model server. Until then, the request is in the
//! server's queue.
//!
//! A stream may begin with comments, and with events that only say that the server has got the
//! request.

/// The beginning of a response.
#[derive(Debug, Default)]
pub(super) struct FirstToken {
    /// The first bytes of the current line.
    line: Vec<u8>,
    is_in_preamble: bool,
}

/// What ends the wait for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseStart {
    Token,
    /// The head of a stream says 200 before the server knows whether it can answer.
    Error,
}

impl FirstToken {
    /// Reads the next piece. Returns `None` if the response has not begun yet.
    pub(super) fn read(&mut self, piece: &[u8]) -> Option<ResponseStart> {
        for part in piece.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend(part.iter().take(LINE_BYTES - self.line.len()));
            let is_whole = part.ends_with(b"\n");
            if let Some(start) = self.classify_line(is_whole) {
                return Some(start);
            }
            if is_whole {
                self.line.clear();
            }
        }
        None
    }

    fn classify_line(&mut self, is_whole: bool) -> Option<ResponseStart> {
        let line = self.line.trim_ascii();
        // An empty line ends an event.
        self.is_in_preamble &= !(is_whole && line.is_empty());
        if let Some(name) = line.strip_prefix(b"event:").map(<[u8]>::trim_ascii) {
            self.is_in_preamble = PREAMBLE_EVENTS.iter().any(|event| event.as_bytes() == name);
            return (is_whole && matches!(name, b"error" | b"response.failed"))
                .then_some(ResponseStart::Error);
        }
        if let Some(data) = line.strip_prefix(b"data:").map(<[u8]>::trim_ascii) {
            let is_error = ERROR_DATA.iter().any(|start| data.starts_with(start.as_bytes()));
            let start = if is_error { ResponseStart::Error } else { ResponseStart::Token };
            return (!self.is_in_preamble && !data.is_empty()).then_some(start);
        }
        let may_be =
            |field: &&str| line.starts_with(field.as_bytes()) || field.as_bytes().starts_with(line);
        (!STREAM_FIELDS.iter().any(may_be)).then_some(ResponseStart::Token)
    }
}

/// Returns true if the beginning of a response only says that the server has got the request.
pub fn has_no_token(response: &[u8]) -> bool {
    response.len() < PREAMBLE_MAX_BYTES && FirstToken::default().read(response).is_none()
}

/// How the lines of server-sent events begin. The first is a comment.
const STREAM_FIELDS: [&str; 5] = [":", "event:", "data:", "id:", "retry:"];
/// The events that servers send before the request has left their queue.
const PREAMBLE_EVENTS: [&str; 4] =
    ["response.created", "response.queued", "response.in_progress", "ping"];
/// How vLLM, SGLang and llama.cpp begin an error in an event without a name.
const ERROR_DATA: [&str; 3] = [r#"{"error""#, r#"{"object":"error""#, r#"{"object": "error""#];
/// Enough for the name of each of these events.
const LINE_BYTES: usize = 64;
/// Each of these events may repeat the instructions and the tools, which have up to 100 kB.
const PREAMBLE_MAX_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_preambles_are_no_token_however_they_are_cut() {
        let created = format!("event: response.created\ndata: {}\n\n", "x".repeat(500));
        for quiet in ["", ":\n\n", ": keep-alive\r\n\r\n", "\n \n", "retry: 5\nid: 1\n\n", &created]
        {
            for (then, wanted) in [
                ("event: response.output_text.delta\ndata: {}", ResponseStart::Token),
                ("{\"choices\": []}", ResponseStart::Token),
                ("event: error\n", ResponseStart::Error),
            ] {
                for piece_bytes in [1, 7, 1_000] {
                    let mut response = FirstToken::default();
                    let mut read = |text: &str| {
                        text.as_bytes().chunks(piece_bytes).find_map(|piece| response.read(piece))
                    };
                    assert_eq!([read(quiet), read(then)], [None, Some(wanted)], "{quiet}{then}");
                }
            }
        }
    }

    #[test]
    fn an_event_without_a_name_is_a_token_or_an_error() {
        for (data, wanted) in
            [("{\"id\":1}", ResponseStart::Token), ("{\"error\":{}}", ResponseStart::Error)]
        {
            let response = format!("event: ping\r\ndata: 1\r\n\r\ndata: {data}\n\n");
            assert_eq!(FirstToken::default().read(response.as_bytes()), Some(wanted));
        }
    }
}
