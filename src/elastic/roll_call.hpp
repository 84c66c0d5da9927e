// The roll call: what each rank says beside a step's exchange, and what all conclude from it.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <span>
#include <utility>

namespace tersum::elastic {

enum class Role : std::uint8_t {
  Gives,
  Skips,   ///< and makes no update
  Late,    ///< a stand-in answers: the program computes this step's gradients
  Absent,  ///< a stand-in answers: the program has not come to this step, and will replay it
  Leaves,
  Gathers,  ///< in place of a step
};

struct Answer {
  std::uint64_t check = 0, exchange = 0;
  std::uint64_t hash = 0;    ///< of the state before the step
  std::uint16_t weight = 0;  ///< the gradients of so many steps are in its part
  Role role = Role::Gives;
  bool has_hash = false;
  bool has_replayed = false;  ///< and that state has not been compared yet
  bool is_new = false;        ///< it has not caught up since it came
  bool sees_guests = false;
  std::uint8_t unused = 0;

  bool is_stand_in() const { return role == Role::Late || role == Role::Absent; }
};

/// Compares the answers.
class Verdict {
 public:
  explicit Verdict(std::span<const Answer> all) : all_(all) {
    std::map<Claim, int> votes;
    for (const Answer& one : all) votes[claim(one)] += claims(one) && !one.has_replayed ? 1 : 0;
    usual_ = claim(*std::ranges::max_element(
        all, {}, [&](const Answer& one) { return claims(one) ? votes[claim(one)] : -1; }));
  }

  /// It has replayed steps, and has the state of a rank that has made them.
  bool has_caught_up(const Answer& one) const {
    return can_compare(one) && std::ranges::any_of(all_, [&](const Answer& other) {
             return is_witness(other) && other.hash == one.hash;
           });
  }
  /// It has another one, or is elsewhere in the program. It must get the state again.
  bool is_spoilt(const Answer& one) const {
    return (can_compare(one) && !has_caught_up(one)) || (one.has_replayed && differs(one));
  }
  /// Its program differs from that of most.
  bool dissents(const Answer& one) const { return differs(one) && !one.has_replayed; }
  bool has_other_exchange(const Answer& one) const { return one.exchange != usual_.second; }
  bool has_spoilt() const {
    return std::ranges::any_of(all_, [&](const Answer& one) { return is_spoilt(one); });
  }
  /// The exchange must be repeated, without some rank.
  bool objects() const {
    return has_spoilt() || std::ranges::any_of(all_, [&](auto& one) { return dissents(one); });
  }

 private:
  using Claim = std::pair<std::uint64_t, std::uint64_t>;
  static Claim claim(const Answer& one) { return {one.check, one.exchange}; }
  static bool claims(const Answer& one) {
    return one.role == Role::Gives || one.role == Role::Skips;
  }
  bool differs(const Answer& one) const { return claims(one) && claim(one) != usual_; }
  static bool is_witness(const Answer& one) { return one.has_hash && !one.has_replayed; }
  bool can_compare(const Answer& one) const {
    return one.has_replayed && one.has_hash && std::ranges::any_of(all_, is_witness);
  }

  std::span<const Answer> all_;
  Claim usual_;
};

}  // namespace tersum::elastic
