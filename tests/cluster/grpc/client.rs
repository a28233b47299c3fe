//! A blocking gRPC client that writes HTTP/2 frames directly, so that tests control the framing and the header encoding.

use std::collections::HashMap;
use std::io::{BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub const HEALTH: &str = "/grpc.health.v1.Health/Check";

pub const DATA: u8 = 0;
const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
pub const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
/// Payload of a SETTINGS frame with the largest stream window.
pub const OPEN_WINDOW: &[u8] = b"\0\x04\x7f\xff\xff\xff";

/// Encodes a length-delimited protobuf field.
pub fn field(number: u32, value: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &value.to_vec(), &mut encoded);
    encoded
}

/// Encodes a short HPACK string.
pub fn literal(text: &str) -> Vec<u8> {
    [&[text.len() as u8], text.as_bytes()].concat()
}

/// Encodes a short HPACK string with the Huffman code.
pub fn huffman(text: &str) -> Vec<u8> {
    let mut encoded = Vec::new();
    httlib_huffman::encode(text.as_bytes(), &mut encoded).unwrap();
    [vec![0x80 | encoded.len() as u8], encoded].concat()
}

#[derive(Default)]
pub struct Response {
    pub messages: Vec<Vec<u8>>,
    pub status: Option<u8>,
    pub has_ended: bool,
    partial: Vec<u8>,
    window_updates: usize,
}

/// One connection. Frames are queued until the client flushes or waits.
pub struct Client {
    socket: BufReader<TcpStream>,
    queued: Vec<u8>,
    next_stream: u32,
    pongs: usize,
    pub responses: HashMap<u32, Response>,
    /// The HPACK field for `:authority`.
    pub authority: Vec<u8>,
    pub metadata: Vec<(&'static str, String)>,
    pub is_compressed: bool,
}

impl Client {
    pub fn connect(port: u16) -> Client {
        let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        socket.set_write_timeout(Some(Duration::from_secs(60))).unwrap();
        socket.set_nodelay(true).unwrap();
        let mut client = Client {
            socket: BufReader::new(socket),
            queued: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            next_stream: 1,
            pongs: 0,
            responses: HashMap::new(),
            authority: b"\x01\x01a".to_vec(),
            metadata: vec![("content-type", "application/grpc".to_owned())],
            is_compressed: false,
        };
        // Without a dynamic table, every response has its status as a literal.
        client.frame(SETTINGS, 0, 0, &[b"\0\x01\0\0\0\0", OPEN_WINDOW].concat());
        client.frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0, 0, 0]);
        client.ping();
        client
    }

    pub fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.queued.extend(
            [
                &(payload.len() as u32).to_be_bytes()[1..],
                &[kind, flags],
                &stream.to_be_bytes(),
                payload,
            ]
            .concat(),
        );
    }

    pub fn open(&mut self, path: &str) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let mut block = [&b"\x83\x86\x04"[..], &literal(path), &self.authority].concat();
        for (name, value) in &self.metadata {
            block.extend([vec![0], literal(name), literal(value)].concat());
        }
        self.frame(HEADERS, END_HEADERS, stream, &block);
        self.responses.insert(stream, Response::default());
        stream
    }

    /// Queues a message. A large one waits for the server's stream window of 1 MiB.
    pub fn send(&mut self, stream: u32, message: &[u8]) {
        let framed = [&[u8::from(self.is_compressed)][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let mut sent = 0;
        for chunk in framed.chunks(16 << 10) {
            sent += chunk.len();
            self.wait(stream, |response| sent <= (1 << 20) + response.window_updates);
            self.frame(DATA, 0, stream, chunk);
        }
    }

    pub fn call(&mut self, path: &str, message: &[u8]) -> &Response {
        let stream = self.open(path);
        self.send(stream, message);
        self.frame(DATA, END_STREAM, stream, b"");
        self.wait(stream, |_| false)
    }

    pub fn flush(&mut self) {
        self.socket.get_mut().write_all(&std::mem::take(&mut self.queued)).unwrap();
    }

    /// Returns after the server has read all queued frames.
    pub fn ping(&mut self) {
        let expected = self.pongs + 1;
        self.frame(PING, 0, 0, &[0; 8]);
        while self.pongs < expected {
            self.read_frame();
        }
    }

    /// Reads until the condition is true or the stream ends.
    pub fn wait(&mut self, stream: u32, condition: impl Fn(&Response) -> bool) -> &Response {
        while !self.responses[&stream].has_ended && !condition(&self.responses[&stream]) {
            self.read_frame();
        }
        &self.responses[&stream]
    }

    #[track_caller]
    pub fn expect_messages(&mut self, stream: u32, count: usize) {
        let response = self.wait(stream, |response| response.messages.len() >= count);
        assert_eq!((response.messages.len(), response.status), (count, None));
    }

    pub fn read_frame(&mut self) {
        self.flush();
        let mut header = [0; 9];
        self.socket.read_exact(&mut header).expect("the connection stays open");
        let [high, middle, low, kind, flags, stream @ ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        self.socket.read_exact(&mut payload).expect("the connection stays open");
        let response = self.responses.entry(u32::from_be_bytes(stream)).or_default();
        match kind {
            DATA => {
                response.partial.extend(payload);
                while let Some(&[_, length @ ..]) = response.partial.first_chunk::<5>()
                    && let Some(message) = response.partial[5..].get(..u32::from_be_bytes(length) as usize).map(<[u8]>::to_vec)
                {
                    response.partial.drain(..5 + message.len());
                    response.messages.push(message);
                }
            }
            HEADERS if flags & END_STREAM != 0 => {
                response.has_ended = true;
                response.status = (0..=16_u8).find(|code| {
                    let field = [huffman("grpc-status"), huffman(&code.to_string())].concat();
                    payload.windows(field.len()).any(|bytes| bytes == field)
                });
            }
            RST_STREAM => response.has_ended = true,
            WINDOW_UPDATE => response.window_updates += u32::from_be_bytes(payload.try_into().unwrap()) as usize,
            SETTINGS if flags != ACK => self.frame(SETTINGS, ACK, 0, b""),
            PING if flags == ACK => self.pongs += 1,
            GOAWAY => panic!("GOAWAY: {}", payload.escape_ascii()),
            _ => {}
        }
    }
}
