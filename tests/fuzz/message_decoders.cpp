#include "fuzz/decoders.hpp"
#include "src/elastic/membership/agreement.hpp"
#include "src/named/coordinator.hpp"
#include "transport/control/frames.hpp"

namespace tersum::test {
namespace {

using namespace transport::control;

/// A decoder of one frame's body.
template <class Function>
Decoder frame(const std::string& name, const Function& decode, const Bytes& example) {
  const auto feed = [decode](std::span<const std::byte> bytes) {
    accepts([&] { static_cast<void>(decode(bytes)); });
  };
  return {"control " + name, feed, {example}};
}

/// Frames from a stream that arrives in pieces of 7 bytes.
void split(std::span<const std::byte> bytes) {
  accepts([&] {
    FrameSplitter splitter(100);
    for (Input input(bytes); !input.at_end();) {
      splitter.append(input.take(7));
      while (splitter.next()) {
      }
    }
  });
}

std::string_view text_of(std::span<const std::byte> bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}
Bytes bytes_of(std::string_view text) {
  const auto view = as_bytes(text);
  return {view.begin(), view.end()};
}

constexpr int kMembers = 3;

/// What members write to the coordinator of named calls: who, how many bytes, the letter.
void coordinate(std::span<const std::byte> bytes) {
  accepts([&] {
    Coordinator::Options options;
    options.runs = 1 << 20;
    Coordinator coordinator({0, 1, 2}, options);
    for (Input input(bytes); !input.at_end();) {
      const int member = static_cast<int>(input.byte() % kMembers);
      coordinator.hear(member, text_of(input.take(input.byte())));
      coordinator.report_late({});
      coordinator.decide();
    }
  });
}

/// What the coordinator orders a member that has not made the call.
void obey(std::span<const std::byte> bytes) {
  accepts([&] {
    LetterReader letter(text_of(bytes));
    while (!letter.at_end()) read_rows(letter, read_terms(letter, kMembers), kMembers);
  });
}

Terms terms(NamedKind kind) {
  Terms made;
  made.name = "a";
  made.kind = kind;
  made.tensors.push_back({DType::Float32, {3, 2}});
  if (kind == NamedKind::AllToAll) made.splits = {1, 0, 2};
  return made;
}

/// All members make a call, make it again, and join.
Bytes calls(NamedKind kind) {
  Bytes all;
  for (const Tell tell : {Tell::Call, Tell::Again, Tell::Join}) {
    for (int member = 0; member < kMembers; ++member) {
      LetterWriter letter;
      letter.number(static_cast<std::uint64_t>(tell));
      if (tell == Tell::Again) write_numbers(letter, {0});
      if (tell != Tell::Again) letter.number(0);
      if (tell == Tell::Call) write(letter, terms(kind));
      const Bytes text = bytes_of(letter.take());
      all.push_back(static_cast<std::byte>(member));
      all.push_back(static_cast<std::byte>(text.size()));
      all.insert(all.end(), text.begin(), text.end());
    }
  }
  return all;
}

Bytes order(NamedKind kind) {
  LetterWriter letter;
  write(letter, terms(kind));
  if (kind != NamedKind::AllReduce)
    for (int member = 0; member < kMembers; ++member) letter.number(2);
  return bytes_of(letter.take());
}

elastic::Report founder() {
  elastic::Report own;
  own.id = 7;
  own.address = "host:1";
  return elastic::Agreement(own, true).report();
}

}  // namespace

std::vector<Decoder> message_decoders() {
  Hello hello;
  hello.job = "job";
  hello.rank = 1;
  hello.size = 2;
  hello.member.host_id = "host";
  const std::vector<transport::Member> members(2, hello.member);
  const Bytes key = join_key("secret", "job");
  const auto of_three = [](ByteView body) { return decode_ranks(body, 3); };
  const auto of_two = [](ByteView body) { return decode_table(body, 2); };
  std::vector<Decoder> decoders{
      frame("greeting", decode_greeting, encode(Greeting{})),
      frame("hello", decode_hello, encode(hello, key, Nonce{})),
      frame("refusal", decode_refusal, encode(Refusal::Job)),
      frame("status", decode_status,
            transport::control::encode(Status(Code::Timeout, "slow", "here", 1))),
      frame("count", decode_count, encode_count(9)),
      frame("ranks", of_three, transport::control::encode(std::vector<int>{2, 0})),
      frame("table", of_two, transport::control::encode(members)),
      {"control frames", split, {bytes({2, 0, 0, 0, 0x13, 7, 1, 0, 0, 0, 0x13})}},
      {"named calls", coordinate, {}},
      {"named orders", obey, {}},
      socket_decoder(),
      frame(
          "report of an elastic job",
          [](ByteView body) { return elastic::decode_report(text_of(body)); },
          bytes_of(encode(founder()))),
  };
  for (const NamedKind kind : {NamedKind::AllReduce, NamedKind::AllGather, NamedKind::AllToAll}) {
    decoders[8].examples.push_back(calls(kind));
    decoders[9].examples.push_back(order(kind));
  }
  return decoders;
}

std::vector<Decoder> decoders() {
  std::vector<Decoder> all = payload_decoders();
  for (auto&& some :
       {rounds_decoders(), state_decoders(), message_decoders(), saved_decoders(), text_decoders()})
    all.insert(all.end(), some.begin(), some.end());
  all.push_back(coded_decoder());
  all.push_back(changes_decoder());
  return all;
}

}  // namespace tersum::test
