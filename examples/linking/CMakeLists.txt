# A project of its own, which needs only an installed Tersum: see docs/guide/linking.md.
cmake_minimum_required(VERSION 3.20)
project(trainers C CXX)

find_package(tersum REQUIRED)

add_executable(train_cpp train.cpp)
target_link_libraries(train_cpp PRIVATE tersum::tersum)

add_executable(train_c train.c)
target_link_libraries(train_c PRIVATE tersum::tersum m)
