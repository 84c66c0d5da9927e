// Reports as bytes.
#include <algorithm>

#include "src/base/letter.hpp"
#include "src/elastic/membership/agreement.hpp"

namespace tersum::elastic {
namespace {

void write_epoch(LetterWriter& to, const Epoch& epoch) {
  to.number(epoch.number);
  to.text(epoch.ticket);
  to.number(epoch.seats.size());
  for (const Seat& seat : epoch.seats) {
    to.number(seat.id);
    to.number(seat.turn);
    to.text(seat.address);
  }
}

EpochPtr read_epoch(LetterReader& from) {
  auto epoch = std::make_shared<Epoch>();
  epoch->number = from.number();
  epoch->ticket = from.text();
  for (std::size_t left = from.count(); left > 0; --left)
    epoch->seats.push_back({from.number(), from.number(), std::string(from.text())});
  if (epoch->seats.empty()) LetterReader::refuse();
  return epoch;
}

}  // namespace

std::string encode(const Report& report) {
  LetterWriter to;
  for (const std::uint64_t number : {report.id, report.job, report.serial, report.turn})
    to.number(number);
  to.number(static_cast<std::uint64_t>(report.stance));
  to.number(report.is_forwarded ? 1 : 0);
  for (const std::string* text : {&report.address, &report.origin, &report.rival}) to.text(*text);
  to.number(report.formed ? 1 : 0);
  if (report.formed) write_epoch(to, *report.formed);
  to.number(report.attempts.size());
  for (const EpochPtr& attempt : report.attempts) write_epoch(to, *attempt);
  to.number(report.hears.size());
  for (const Id id : report.hears) to.number(id);
  to.number(report.guests.size());
  for (const std::string& guest : report.guests) to.text(guest);
  to.number(report.call ? 1 : 0);
  if (const std::optional<Call>& call = report.call) {
    for (const std::uint64_t number : {call->epoch, call->results, call->exchange})
      to.number(number);
    to.number(call->is_due ? 1 : 0);
  }
  return to.take();
}

Report decode_report(std::string_view bytes) {
  if (bytes.size() > kLargestReport) LetterReader::refuse();
  LetterReader from(bytes);
  Report report;
  for (std::uint64_t* number : {&report.id, &report.job, &report.serial, &report.turn})
    *number = from.number();
  report.stance = static_cast<Stance>(from.below(static_cast<std::uint64_t>(Stance::Gone) + 1));
  report.is_forwarded = from.below(2) == 1;
  for (std::string* text : {&report.address, &report.origin, &report.rival}) *text = from.text();
  if (from.below(2) == 1) report.formed = read_epoch(from);
  for (std::size_t left = from.count(); left > 0; --left)
    report.attempts.push_back(read_epoch(from));
  for (std::size_t left = from.count(); left > 0; --left) report.hears.push_back(from.number());
  for (std::size_t left = from.count(); left > 0; --left) report.guests.emplace_back(from.text());
  if (from.below(2) == 1)
    report.call = Call{from.number(), from.number(), from.number(), from.below(2) == 1};
  if (!from.at_end() || report.id == 0 || !std::ranges::is_sorted(report.hears))
    LetterReader::refuse();
  return report;
}

}  // namespace tersum::elastic
