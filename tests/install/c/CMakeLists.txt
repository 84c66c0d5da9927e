# A program in C: no C++ compiler is asked for.
cmake_minimum_required(VERSION 4.4)
project(program LANGUAGES C)
find_package(tersum 2.0 CONFIG REQUIRED)
add_executable(program program.c)
target_link_libraries(program PRIVATE tersum::tersum)
target_compile_options(program PRIVATE -std=c99 -Wall -Wextra -Werror)
