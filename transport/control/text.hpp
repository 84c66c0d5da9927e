// The wording of the join's errors.
#pragma once

#include <chrono>
#include <string>
#include <vector>

#include "transport/control/frames.hpp"

namespace tersum::transport::control {

/// What differs between two "NAME=value" texts, by line, or empty: "NAME differs: rank 0 has 'a',
/// rank 2 has 'b'".
std::string settings_difference(const std::string& root_settings, const std::string& settings,
                                int rank, const std::string& root = "rank 0");

/// Where rank 0 may be: "node1:29500", "node1:20001 (or port 20002, 20003)".
std::string root_text(const JoinRequest& request);

/// Says why a rank was refused, with the request's advice if it was for its secret.
std::string refusal_text(Refusal refusal, const JoinRequest& request);

/// Names the job that has greeted: "another job (Slurm's step 77.0)".
std::string other_job_text(const Greeting& greeting);

/// Names the request's own run, and says what to do about a second one at its address.
std::string shared_address_advice(const JoinRequest& request);

/// "1500 ms", "60 s".
std::string duration_text(std::chrono::milliseconds duration);

/// "rank 3 of 4", "ranks 2, 3 of 4"; long lists are cut.
std::string name_ranks(const std::vector<int>& ranks, int size);

}  // namespace tersum::transport::control
