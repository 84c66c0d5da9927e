// The file in the user's home that holds the secret of jobs which get none from elsewhere.
#pragma once

#include <optional>
#include <string>

namespace tersum {

/// Returns `.tersum-secret` in HOME, or without that variable in the home of the user's account.
/// Error System if the user has no home.
std::string secret_file_path();

/// Returns the file's secret, or nothing if there is no such file. Error System if the file cannot
/// be read, is empty, or may be known to another user.
std::optional<std::string> read_secret_file(const std::string& path);

/// Returns the file's secret, and first makes the file if it is missing. Any number of processes
/// may do so at once, also on several hosts: all get the same secret. Throws Error System.
std::string read_or_make_secret_file(const std::string& path);

/// Returns 64 random hexadecimal digits.
std::string new_secret();

}  // namespace tersum
